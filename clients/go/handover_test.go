package quorate

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"
)

func askToYield(t *testing.T, name, query string) {
	t.Helper()
	url := shared.urls[0] + "/v1/cp/names/" + escapeSegment(name) + "/yield?timeout_ms=30000&" + query
	response := must(http.Post(url, "", nil))
	defer response.Body.Close()
	contains(t, response.Status+string(must(io.ReadAll(response.Body))), "202 Accepted")
}

// causes returns why each past grant of a name has ended.
func causes(c *Client, name string) string {
	var all []string
	for _, grant := range must(c.History(background, name)).Past {
		all = append(all, grant.Cause)
	}
	return strings.Join(all, " ")
}

func TestALeaderThatYieldsSavesACheckpointAndCampaignsAtTheBack(t *testing.T) {
	c, name := begin(t)
	var successor <-chan *Held
	checkpoints := make(chan string, 1)
	err := c.Lead(background, name, "a", func(ctx context.Context, leader *Held) error {
		if successor != nil {
			return nil
		}
		successor = enqueue(t, func(c *Client) (*Held, error) {
			held, err := c.Campaign(background, name, "b")
			if err != nil {
				return nil, err
			}
			checkpoints <- stateOf(must(c.Whereis(background, name+"/checkpoint")))
			return held, held.Release(background)
		})

		askToYield(t, name, "")
		failsWith(t, cause(t, ctx), ErrYielded)
		last := Meta(state{"last"})
		must(c.Register(leader.Owned(), name+"/checkpoint", "a", last, leader.Guard()))
		return ctx.Err()
	}, TTL(2*shortTTL))

	succeeds(t, err)
	equal(t, receive(t, checkpoints), "last")
	equal(t, causes(c, name), "intervention release release")
}

func TestAYieldStopsAllWorkOfALeaseWhichThenLastsUntilItsDeadline(t *testing.T) {
	c, name := begin(t)
	lease := must(c.NewLease(background, 2*shortTTL))
	asked := must(lease.Register(background, name+"/asked", "a"))
	other := must(lease.Register(background, name+"/other", "a"))
	// This context does not read the clock, and so depends on the timer.
	owned, cancel := context.WithCancel(other.Owned())
	defer cancel()
	must(c.Register(background, name+"/taken", "b"))
	waiter := make(chan error)
	go func() { waiter <- errorOf(lease.Campaign(background, name+"/taken", "a")) }()

	askToYield(t, name+"/asked", "force=true")
	equal(t, errors.Is(receive(t, waiter), ErrYielded), true)
	for _, ctx := range []context.Context{lease.Context(), asked.Context(), other.Context()} {
		failsWith(t, cause(t, ctx), ErrYielded)
	}
	failsWith(t, errorOf(lease.Register(background, name+"/new", "a")), ErrYielded, ErrNotApplied)

	succeeds(t, asked.Release(background))
	equal(t, isFree(c, name+"/asked")(), true)
	must(c.Register(owned, name+"/checkpoint", "a", other.Guard()))

	must(c.Campaign(background, name+"/other", "b"))
	equal(t, context.Cause(owned), errUnrenewed)
}

func TestC23TheHistoryShowsACleanupAfterTheDeadlineAsAnExpiry(t *testing.T) {
	c, name := begin(t)
	suspend := makeSuspendable(c)
	hold := func() []*Held {
		lease := must(c.NewLease(background, time.Hour))
		return []*Held{
			must(c.Campaign(background, name+"/own", "a", TTL(time.Hour))),
			must(lease.Campaign(background, name+"/shared", "a")),
		}
	}

	for _, pause := range []time.Duration{0, time.Hour} {
		holders := hold()
		suspend(pause)
		for _, held := range holders {
			succeeds(t, held.Release(background))
		}
	}
	equal(t, causes(c, name+"/own"), "release expiry")
	equal(t, causes(c, name+"/shared"), "release expiry")
}

func TestC23AReleaseThatBeginsBeforeTheDeadlineStaysARelease(t *testing.T) {
	direct, name := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	suspend := makeSuspendable(c)
	held := must(c.Campaign(background, name, "a", TTL(time.Hour)))

	link.intercept(func(http.ResponseWriter, *message) bool {
		suspend(time.Hour)
		link.fault.Store(nil)
		panic(http.ErrAbortHandler)
	})
	succeeds(t, held.Release(background))
	equal(t, causes(direct, name), "release")
}

func TestAWaiterThatLosesItsPermissionLeavesTheQueue(t *testing.T) {
	t.Parallel()
	file := t.TempDir() + "/credentials"
	adminToken, line := newCredential()
	replace(file, line)
	url := ownCluster(t, 1, "--initial-credentials", file, "--allow-open-peer-port").urls[0]
	credential := func(arguments ...string) string {
		command := exec.Command(program, append([]string{"credential"}, arguments...)...)
		command.Env = []string{"QUORATE_ENDPOINTS=" + url, "QUORATE_CREDENTIAL=" + adminToken}
		return string(must(command.Output()))
	}
	admin := connect(t, Config{Credential: adminToken}, url)
	holder := must(admin.Campaign(background, "job", "holder"))

	config := Config{Credential: credential("create", "worker", "--write", "job")}
	link := newLink(t, url)
	c := connect(t, config, link.url)
	lease := must(c.NewLease(background, time.Hour))
	result := make(chan error)
	go func() { result <- errorOf(lease.Campaign(background, "job", "waiter")) }()
	until(t, "the waiter has a place", func() bool { return link.count("PUT") > 1 })

	credential("update", "worker", "--write", "other")
	failsWith(t, receive(t, result), ErrForbidden, ErrUnknownOutcome)
	succeeds(t, c.Close())
	succeeds(t, holder.Release(background))
	must(admin.Register(background, "job", "next"))
}

func TestAnEntryShowsThatItLingers(t *testing.T) {
	c, name := begin(t)
	api := shared.urls[0] + "/v1/cp/"
	terms := `{"lease":"` + name + `","ttl_ms":60000,"linger_ms":60000}`
	contains(t, plain("POST", api+"leases", terms), "20")
	contains(t, plain("PUT", api+"names/"+name, `{"owner":"a","lease":"`+name+`"}`), "20")
	local := must(c.LocalCopy(background, Filter{Names: []string{name}}))
	equal(t, local.Names()[0].Lingering, false)

	changed := local.Changed()
	contains(t, plain("DELETE", api+"leases/"+name, ""), "20")
	receive(t, changed)
	equal(t, local.Names()[0].Lingering, true)
	equal(t, must(c.Whereis(background, name)).Lingering, true)
	equal(t, must(c.Names(background, name)).Entries[0].Lingering, true)
	history := must(c.History(background, name))
	equal(t, history.Current == nil && history.Lingering != nil, true)
}

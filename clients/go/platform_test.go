package quorate

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestTheFilesThatAllClientsShareAreAcceptedOrRejected(t *testing.T) {
	t.Parallel()
	dir := t.TempDir() + "/"
	succeeds(t, exec.Command("../../tests/data/access/generate", dir).Run())
	read := func(file string) string {
		return strings.TrimSpace(string(must(os.ReadFile(dir + file))))
	}
	leaf := func(name string) *x509.Certificate {
		return must(tls.LoadX509KeyPair(dir+name+".pem", dir+name+".key")).Leaf
	}

	for _, line := range strings.Split(read("expected.tsv"), "\n") {
		fields := strings.Split(line, "\t")
		kind, file := fields[0], fields[1]
		t.Run(file, func(t *testing.T) {
			config := map[string]Config{
				"roots": {TLSRoots: dir + file},
				"cert":  {TLSCert: dir + file, TLSKey: dir + "client.key"},
				"key":   {TLSCert: dir + "client.pem", TLSKey: dir + file},
				"token": {CredentialFile: dir + file},
			}[kind]
			a, err := loadAccess(config, nil)
			if fields[2] == "rejected" {
				equal(t, err != nil, true)
				for _, word := range strings.Fields(read(file)) {
					equal(t, len(word) > 16 && strings.Contains(err.Error(), word), false)
				}
				return
			}

			succeeds(t, err)
			switch settings := a.tlsConfig(""); kind {
			case "roots":
				options := x509.VerifyOptions{Roots: settings.RootCAs}
				for _, server := range []string{"old-server", "new-server"} {
					succeeds(t, errorOf(leaf(server).Verify(options)))
				}
			case "token":
				equal(t, must(a.token(background)), read("token.txt"))
			default:
				equal(t, settings.Certificates[0].Leaf.Equal(leaf("client")), true)
			}
		})
	}
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) {
	return f(r)
}

func TestAPlatformSuppliesTLSAccessTokensAndAWrapper(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1)
	files := must(loadAccess(s.config, nil))
	config := Config{TLSConfig: files.tlsConfig("")}
	config.TLSConfig.NextProtos = []string{"h2"}

	var isVaultDown atomic.Bool
	config.CredentialSource = func(ctx context.Context) (string, error) {
		if isVaultDown.Load() {
			return "", errors.New("the vault is sealed")
		}
		return files.token(ctx)
	}

	type spanKey struct{}
	var traced atomic.Int64
	config.WrapTransport = func(next http.RoundTripper) http.RoundTripper {
		return roundTripFunc(func(r *http.Request) (*http.Response, error) {
			if r.Context().Value(spanKey{}) != nil {
				traced.Add(1)
			}
			return next.RoundTrip(r.Clone(r.Context()))
		})
	}

	c := connect(t, config, s.urls...)
	must(c.Campaign(context.WithValue(background, spanKey{}, 1), "job", "a"))
	equal(t, traced.Load() >= 2, true)

	isVaultDown.Store(true)
	ctx, cancel := context.WithTimeout(background, 200*time.Millisecond)
	defer cancel()
	_, err := c.Register(ctx, "name", "a")
	failsWith(t, err, ErrNotApplied, ErrUnavailable)
	contains(t, err, "the vault is sealed")

	isVaultDown.Store(false)
	must(c.Register(background, "name", "a"))
}

func TestAWrapperThatRetriesCannotHideAnAppliedWrite(t *testing.T) {
	direct, name := begin(t)
	retry := func(next http.RoundTripper) http.RoundTripper {
		return roundTripFunc(func(r *http.Request) (*http.Response, error) {
			must(next.RoundTrip(r)).Body.Close()
			r.Body = must(r.GetBody())
			return next.RoundTrip(r)
		})
	}
	c := connect(t, Config{WrapTransport: retry}, shared.urls[0])

	_, err := c.Register(background, name, "a", IfAbsent())
	failsWith(t, err, ErrUnknownOutcome)
	contains(t, err, "pass each request on once")
	must(direct.Whereis(background, name))
}

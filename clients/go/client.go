package quorate

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

// Mode selects one of the two registries that every server runs.
type Mode string

const (
	// CP is the linearizable registry, which needs a quorum.
	CP Mode = "cp"
	// AP is the eventually consistent registry, which is always available.
	AP Mode = "ap"
)

// Config holds the settings of a [Client].
//
// If Endpoints is empty, each setting that is left out comes from the environment variable in its
// comment, as for the command `quorate`. With Endpoints, the environment is ignored.
type Config struct {
	// Endpoints lists the servers as HOST:PORT, http://HOST:PORT or https://HOST:PORT, in the order
	// in which they are tried (QUORATE_ENDPOINTS, separated by commas).
	Endpoints []string
	// Mode is the registry to use, CP by default. No variable sets it, so that none weakens a lock.
	Mode Mode
	// ClusterID makes the servers of other clusters reject this client (QUORATE_CLUSTER_ID).
	ClusterID string

	// Credential is an access token (QUORATE_CREDENTIAL).
	Credential string
	// CredentialFile is a file with an access token, which is read for each request. It takes
	// precedence over Credential (QUORATE_CREDENTIAL_FILE).
	CredentialFile string
	// CredentialSource replaces those two settings, and returns the access token for each request.
	// It should cache the token, allow concurrent calls, and return when its context ends. An error
	// counts as an outage.
	CredentialSource func(ctx context.Context) (string, error)

	// TLSRoots is a PEM file with the CAs to trust instead of the system's (QUORATE_TLS_ROOTS).
	// Like the next two files, it is read for each new connection.
	TLSRoots string
	// TLSCert is a PEM file with the client's certificate (QUORATE_TLS_CERT).
	TLSCert string
	// TLSKey is a PEM file with the private key of that certificate (QUORATE_TLS_KEY).
	TLSKey string
	// TLSConfig takes the place of those three files. It must not be modified later, so rotate
	// certificates through its callbacks.
	TLSConfig *tls.Config

	// WrapTransport is called once for each server, and may add tracing or headers to its requests.
	// The result has to pass each request on with its context or a child of it, and cannot retry
	// it, because only the client knows which writes are safe to repeat. A request that several
	// calls share has none of their contexts' values.
	WrapTransport func(http.RoundTripper) http.RoundTripper

	// Timeout limits a call with all its retries, unless its context ends earlier. The default is
	// 2 s. Calls that are meant to wait, such as a campaign, end only with their context.
	Timeout time.Duration
	// Logger is notified of failovers, losses and outages. The default is [slog.Default].
	Logger *slog.Logger
}

// Client sends requests to the servers of one cluster, and fails over between them.
type Client struct {
	mode    Mode
	timeout time.Duration
	// log is called in a new goroutine wherever a blocked log could delay a call or a keep-alive.
	log     *slog.Logger
	servers *servers
	clock   *clock

	// open is cancelled by Close, and is the parent of all background work.
	open        context.Context
	closeOpen   context.CancelCauseFunc
	tasks       taskSet
	heldNames   heldNames
	lockWatches lockWatches
	// revocations has one element for each lease that is being revoked.
	revocations chan struct{}

	// nextSureSearch is the earliest time on clock at which a read waits for a sure server again.
	nextSureSearch atomic.Int64
	// wasUnsure is true while reads are unsure, so that a polling client logs only one warning.
	wasUnsure atomic.Bool
}

// New checks the settings, and returns a client. It does not connect yet, so it also succeeds
// during an outage.
func New(config Config) (*Client, error) {
	if len(config.Endpoints) == 0 {
		config.addEnvironment()
	}

	c := &Client{
		mode:        cmp.Or(config.Mode, CP),
		timeout:     cmp.Or(config.Timeout, 2*time.Second),
		log:         cmp.Or(config.Logger, slog.Default()),
		clock:       newClock(),
		revocations: make(chan struct{}, revocationsMax),
	}
	if c.mode != CP && c.mode != AP {
		return nil, fmt.Errorf("quorate: there is no mode %q: use quorate.CP or quorate.AP", c.mode)
	}
	if c.timeout < time.Millisecond {
		return nil, fmt.Errorf("quorate: the Timeout %v is too short: try 2*time.Second", c.timeout)
	}

	access, err := loadAccess(config, c.log)
	if err != nil {
		return nil, fmt.Errorf("quorate: %w", err)
	}
	if c.servers, err = newServers(config.Endpoints, access, c.log); err != nil {
		return nil, fmt.Errorf("quorate: %w", err)
	}

	c.open, c.closeOpen = context.WithCancelCause(context.Background())
	return c, nil
}

func (config *Config) addEnvironment() {
	fill := func(setting *string, variable string) {
		*setting = cmp.Or(*setting, strings.TrimSpace(os.Getenv(variable)))
	}
	fill(&config.ClusterID, "QUORATE_CLUSTER_ID")
	if config.TLSConfig == nil {
		fill(&config.TLSRoots, "QUORATE_TLS_ROOTS")
	}

	// Neither an access token nor a certificate is put together from two sources.
	if config.Credential == "" && config.CredentialFile == "" && config.CredentialSource == nil {
		fill(&config.Credential, "QUORATE_CREDENTIAL")
		fill(&config.CredentialFile, "QUORATE_CREDENTIAL_FILE")
	}
	if config.TLSCert == "" && config.TLSKey == "" && config.TLSConfig == nil {
		fill(&config.TLSCert, "QUORATE_TLS_CERT")
		fill(&config.TLSKey, "QUORATE_TLS_KEY")
	}
	config.Endpoints = strings.Split(os.Getenv("QUORATE_ENDPOINTS"), ",")
}

// Close waits for up to the client's timeout for the releases that are still in progress, and then
// ends all background work. It returns an error if a release is left unfinished.
//
// The contexts of open leases are cancelled with [ErrClosed]. Close does not revoke those leases,
// because their work may still be running, so they expire after their TTL.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeout(c.open, c.timeout)
	defer cancel()
	unfinished := c.tasks.wait(ctx)

	c.closeOpen(ErrClosed)
	for _, s := range c.servers.ring() {
		s.transport.CloseIdleConnections()
	}
	if unfinished > 0 {
		return fmt.Errorf("quorate: no server has confirmed %d of the client's releases: "+
			"their entries stay until their leases expire", unfinished)
	}
	return nil
}

// cancelledWith returns a child of ctx that is also cancelled with other, and with its cause.
func cancelledWith(ctx, other context.Context) (context.Context, context.CancelFunc) {
	child, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	return child, func() {
		stop()
		cancel(nil)
	}
}

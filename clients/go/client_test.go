package quorate

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"log/slog"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"
)

func TestVariablesApplyOnlyWithoutEndpointsAndNeverChooseTheMode(t *testing.T) {
	t.Setenv("QUORATE_ENDPOINTS", "")
	contains(t, errorOf(New(Config{})), "set Endpoints, or QUORATE_ENDPOINTS")

	t.Setenv("QUORATE_ENDPOINTS", "http://a:1, http://b:2,\r")
	t.Setenv("QUORATE_MODE", "ap")
	t.Setenv("QUORATE_CLUSTER_ID", "id")
	t.Setenv("QUORATE_CREDENTIAL", "from-variable")
	c := must(New(Config{}))
	ring := c.servers.ring()
	equal(t, fmt.Sprint(len(ring), ring[0].url, ring[1].url), "2http://a:1http://b:2")
	equal(t, c.mode, CP)
	equal(t, ring[0].access.clusterID, "id")
	equal(t, must(ring[0].access.token(background)), "from-variable")

	accessOf := func(config Config) *access { return must(New(config)).servers.ring()[0].access }
	equal(t, must(accessOf(Config{Credential: "own"}).token(background)), "own")
	source := func(context.Context) (string, error) { return "fetched", nil }
	equal(t, must(accessOf(Config{CredentialSource: source}).token(background)), "fetched")
	equal(t, reflect.ValueOf(*accessOf(Config{Endpoints: []string{"a:1"}})).IsZero(), true)
}

func TestAnAccessTokenIsSentInClearTextOnlyOnRequest(t *testing.T) {
	roots := filepath.Join(t.TempDir(), "roots")
	issue(roots)
	for endpoint, schemes := range map[string][3]string{
		"db1:7401":         {"http", "https", "https"},
		"localhost:7401":   {"http", "http", "https"},
		"[::1]:7401":       {"http", "http", "https"},
		"http://db1:7401":  {"http", "http", "error"},
		"https://db1:7401": {"https", "https", "https"},
	} {
		for i, config := range []Config{{}, {Credential: "token"}, {TLSRoots: roots}} {
			config.Endpoints = []string{endpoint}
			scheme := "error"
			if c, err := New(config); err == nil {
				scheme, _, _ = strings.Cut(c.servers.ring()[0].url, ":")
			}
			equal(t, endpoint+" "+scheme, endpoint+" "+schemes[i])
		}
	}
}

func TestInvalidSettingsAreExplainedWithoutTheirSecrets(t *testing.T) {
	const secret = "quorate_0123456789abcdef0123456789abcdef"
	for advice, config := range map[string]Config{
		"write each server as HOST:PORT": {Endpoints: []string{"http://user:" + secret + "@a:1"}},
		"is invalid: write each server":  {Endpoints: []string{"a:1,b:2"}},
		"use quorate.CP or quorate.AP":   {Mode: "CP"},
		"try 2*time.Second":              {Timeout: 2},
		"the path of a readable file":    {CredentialFile: secret},
		"this is not an access token":    {Credential: secret + "\nsecond line"},
		"the file has no certificate":    {TLSRoots: "go.mod"},
		"set both, or neither":           {TLSCert: "go.mod"},
		"TLSConfig replaces":             {TLSConfig: &tls.Config{}, TLSRoots: "go.mod"},
	} {
		config.Endpoints = append(config.Endpoints, "a:1")
		_, err := New(config)
		contains(t, err, advice)
		equal(t, strings.Contains(err.Error(), secret), false)
	}
}

func TestAnEndpointThatCanNeverBeDialedIsRejected(t *testing.T) {
	for _, endpoint := range []string{"a:74010", "http://a:0", "a:7401;b:7401", "::1"} {
		contains(t, errorOf(New(Config{Endpoints: []string{endpoint}})), "is invalid")
	}
}

func TestAServerOfAnotherClusterIsNotUsed(t *testing.T) {
	_, name := begin(t)
	c := connect(t, Config{ClusterID: "0123456789abcdef0123456789abcdef"}, shared.urls...)
	_, err := c.Register(background, name, "a")
	failsWith(t, err, codeWrongCluster, ErrNotApplied)
	contains(t, err, "correct the endpoints or the cluster id")
}

func TestH9ARejectedAccessTokenIsFinalOnlyIfAllServersAgree(t *testing.T) {
	_, name := begin(t)
	file := filepath.Join(t.TempDir(), "credentials")
	_, line := newCredential()
	replace(file, line)
	rejecting := ownCluster(t, 1, "--credentials", file, "--allow-open-peer-port").urls[0]
	silent := newLink(t, "")
	silent.isSilent.Store(true)

	c := connect(t, Config{}, rejecting, shared.urls[0])
	must(c.Register(background, name, "a"))

	c = connect(t, Config{Credential: "wrong"}, rejecting, silent.url, reserveAddress())
	_, err := c.Campaign(background, name, "a")
	failsWith(t, err, ErrUnauthorized, ErrNotApplied)
	contains(t, err, "check the access token")
	failsWith(t, errorOf(c.LocalCopy(background, Filter{})), ErrUnauthorized)
}

func TestH8AClientFollowsItsFilesAndKeepsThePreviousContentOfInvalidOnes(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1)
	log := newOutput(t)
	config := s.config
	config.Logger = slog.New(slog.NewTextHandler(log, nil))
	c := connect(t, config, s.urls...)
	leader := must(c.Campaign(background, "job", "a", TTL(time.Minute)))
	local := must(c.LocalCopy(background, Filter{}))
	isFollowing := func(name string) {
		until(t, name+" is written", func() bool {
			return errorOf(c.Register(background, name, "a", leader.Guard())) == nil
		})
		until(t, name+" is copied", func() bool { _, ok := local.Whereis(name); return ok })
	}

	replace(config.CredentialFile, "")
	replace(config.TLSKey, "half a key")
	succeeds(t, os.Remove(config.TLSRoots))
	s.killAll()
	s.startAll()
	isFollowing("with the old secrets")
	until(t, "it has warned", func() bool {
		return strings.Count(log.String(), "stays in use") == 3
	})

	s.killAll()
	s.writeSecrets()
	s.startAll()
	isFollowing("with the new secrets")
	succeeds(t, leader.Release(background))
}

func TestAnUntrustedServerGetsNoRequest(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1)
	config := s.config
	config.TLSRoots = config.TLSCert
	config.Timeout = time.Second
	c := connect(t, config, s.urls...)
	until(t, "the error names the setting", func() bool {
		_, err := c.Register(background, "a", "a")
		failsWith(t, err, ErrNotApplied)
		return strings.Contains(err.Error(), "check TLSRoots")
	})
}

// secured is a cluster that requires TLS, a client certificate and an access token.
type secured struct {
	*cluster
	dir string
	// config has the files of a client.
	config Config
}

func startSecured(t *testing.T, size int) *secured {
	dir := t.TempDir()
	s := &secured{dir: dir, config: Config{
		CredentialFile: dir + "/token",
		TLSRoots:       dir + "/roots",
		TLSCert:        dir + "/client",
		TLSKey:         dir + "/client.key",
	}}
	s.writeSecrets()
	s.cluster = ownCluster(t, size, "--tls-cert", dir+"/server", "--tls-key", dir+"/server.key",
		"--tls-client-ca", dir+"/client-roots", "--credentials", dir+"/credentials",
		"--allow-open-peer-port")

	for i, url := range s.urls {
		s.urls[i] = strings.TrimPrefix(url, "http://")
	}
	return s
}

// writeSecrets replaces the CAs, the certificates and the access token.
func (s *secured) writeSecrets() {
	issue(s.dir+"/roots", s.dir+"/server")
	issue(s.dir+"/client-roots", s.dir+"/client")
	token, line := newCredential()
	replace(s.dir+"/credentials", line)
	// Editors on Windows add a byte order mark.
	replace(s.dir+"/token", "\ufeff"+token+"\r\n")
}

func newCredential() (token, line string) {
	lines := must(exec.Command(program, "credential", "new", "tests", "--admin").Output())
	token, line, _ = strings.Cut(string(lines), "\n")
	return token, line
}

// issue writes the certificate of a new CA, and certificates for 127.0.0.1 with their keys.
func issue(roots string, certificates ...string) {
	write := func(path, kind string, der []byte) {
		replace(path, string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})))
	}
	template := x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	template.NotBefore = time.Now().Add(-time.Hour)

	ca := template
	ca.Subject.CommonName = "CA"
	ca.IsCA = true
	ca.BasicConstraintsValid = true
	caKey := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	der := must(x509.CreateCertificate(rand.Reader, &ca, &ca, caKey.Public(), caKey))
	write(roots, "CERTIFICATE", der)

	template.Subject.CommonName = "test"
	template.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
	for _, path := range certificates {
		key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
		der := must(x509.CreateCertificate(rand.Reader, &template, &ca, key.Public(), caKey))
		write(path, "CERTIFICATE", der)
		write(path+".key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key)))
	}
}

func replace(path, text string) {
	must(0, os.WriteFile(path+".new", []byte(text), 0o600))
	must(0, os.Rename(path+".new", path))
}

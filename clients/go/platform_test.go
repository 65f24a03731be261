package quorate

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestTheFilesThatAllClientsShareAreAcceptedOrRejected(t *testing.T) {
	t.Parallel()
	dir := t.TempDir() + "/"
	succeeds(t, exec.Command("../../tests/data/access/generate", dir).Run())
	read := func(file string) string { return strings.TrimSpace(string(must(os.ReadFile(dir + file)))) }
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
				for _, server := range []string{"old-server", "new-server"} {
					succeeds(t, errorOf(leaf(server).Verify(x509.VerifyOptions{Roots: settings.RootCAs})))
				}
			case "token":
				equal(t, a.token.current(), read("token.txt"))
			default:
				equal(t, settings.Certificates[0].Leaf.Equal(leaf("client")), true)
			}
		})
	}
}

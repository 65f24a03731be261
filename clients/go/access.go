package quorate

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode/utf16"
)

// access holds the settings with which a client and its servers identify each other. A setting
// that was not given is nil or empty.
type access struct {
	clusterID string
	token     func(context.Context) (string, error)
	roots     *reloadable[*x509.CertPool]
	identity  *reloadable[tls.Certificate]
	// customTLS excludes roots and identity.
	customTLS     *tls.Config
	wrapTransport func(http.RoundTripper) http.RoundTripper
}

func loadAccess(config Config, log *slog.Logger) (*access, error) {
	a := &access{
		clusterID:     config.ClusterID,
		customTLS:     config.TLSConfig,
		wrapTransport: config.WrapTransport,
	}
	if !isVisibleASCII(a.clusterID) {
		return nil, errors.New("ClusterID (QUORATE_CLUSTER_ID) is invalid: " +
			"copy the id that `quorate cluster` shows")
	}

	var err error
	if a.token, err = tokenSource(config, log); err != nil {
		return nil, err
	}

	if config.TLSConfig != nil && config.TLSRoots+config.TLSCert+config.TLSKey != "" {
		return nil, errors.New("TLSConfig replaces TLSRoots, TLSCert and TLSKey: remove those")
	}
	if config.TLSRoots != "" {
		if a.roots, err = load(log, parseRoots, config.TLSRoots); err != nil {
			return nil, fmt.Errorf("TLSRoots (QUORATE_TLS_ROOTS): %w", err)
		}
	}

	const identity = "TLSCert and TLSKey (QUORATE_TLS_CERT, QUORATE_TLS_KEY)"
	if (config.TLSCert == "") != (config.TLSKey == "") {
		return nil, errors.New(identity + " belong together: set both, or neither")
	}
	if config.TLSCert != "" {
		if a.identity, err = load(log, parseIdentity, config.TLSCert, config.TLSKey); err != nil {
			return nil, fmt.Errorf("%s: %w", identity, err)
		}
	}
	return a, nil
}

// tokenSource returns the function that gives each request its access token, or nil.
func tokenSource(config Config, log *slog.Logger) (func(context.Context) (string, error), error) {
	switch {
	case config.CredentialSource != nil && config.Credential+config.CredentialFile != "":
		return nil, errors.New("CredentialSource replaces Credential and CredentialFile: " +
			"remove those")

	case config.CredentialSource != nil:
		return func(ctx context.Context) (string, error) {
			token, err := config.CredentialSource(ctx)
			if err == nil {
				token, err = parseAccessToken([][]byte{[]byte(token)})
			}
			if err != nil {
				// The error is not wrapped, or an io.EOF in it would be blamed on the server.
				return "", fmt.Errorf("the CredentialSource has failed: %v", err)
			}
			return token, nil
		}, nil

	case config.CredentialFile != "":
		file, err := load(log, parseAccessToken, config.CredentialFile)
		if err != nil {
			return nil, fmt.Errorf("CredentialFile (QUORATE_CREDENTIAL_FILE): %w", err)
		}
		return func(context.Context) (string, error) { return file.current(), nil }, nil

	case config.Credential != "":
		token, err := parseAccessToken([][]byte{[]byte(config.Credential)})
		if err != nil {
			return nil, fmt.Errorf("Credential (QUORATE_CREDENTIAL): %w", err)
		}
		return func(context.Context) (string, error) { return token, nil }, nil
	}
	return nil, nil
}

// tlsConfig returns the settings for one new connection, with the current content of the files.
func (a *access) tlsConfig(host string) *tls.Config {
	if a.customTLS != nil {
		config := a.customTLS.Clone()
		config.ServerName = cmp.Or(config.ServerName, host)
		// Another transport may have added HTTP/2, which this client does not speak.
		config.NextProtos = nil
		return config
	}

	config := &tls.Config{ServerName: host}
	if a.roots != nil {
		config.RootCAs = a.roots.current()
	}
	if a.identity != nil {
		config.Certificates = []tls.Certificate{a.identity.current()}
	}
	return config
}

func parseAccessToken(files [][]byte) (string, error) {
	token := strings.TrimSpace(strings.ReplaceAll(string(files[0]), "\ufeff", ""))
	if token == "" || !isVisibleASCII(token) {
		return "", errors.New("this is not an access token: " +
			"use the one line that `quorate credential create` prints")
	}
	return token, nil
}

func parseRoots(files [][]byte) (*x509.CertPool, error) {
	certificates, err := parseCertificates(normalizePEM(files[0]))
	roots := x509.NewCertPool()
	for _, certificate := range certificates {
		roots.AddCert(certificate)
	}
	return roots, err
}

func parseIdentity(files [][]byte) (tls.Certificate, error) {
	chain := normalizePEM(files[0])
	if _, err := parseCertificates(chain); err != nil {
		return tls.Certificate{}, err
	}
	identity, err := tls.X509KeyPair(chain, normalizePEM(files[1]))
	if err != nil {
		return identity, fmt.Errorf("%w: give a certificate and its own key, both in PEM", err)
	}
	return identity, nil
}

// normalizePEM puts each marker at the beginning of a line, and removes comments. `cat` joins two
// markers if the first file has no final line break, and leaves byte order marks in the middle.
func normalizePEM(file []byte) []byte {
	repaired := strings.ReplaceAll(string(file), "\ufeff", "")
	repaired = strings.ReplaceAll(repaired, "----------BEGIN ", "-----\n-----BEGIN ")
	var text []byte
	for _, line := range strings.Split(repaired, "\n") {
		if line = strings.TrimSpace(line); !strings.HasPrefix(line, "#") {
			text = append(append(text, line...), '\n')
		}
	}
	return text
}

// parseCertificates returns at least one certificate. It fails where the standard library skips
// one, because a CA that is silently missing shows only when its certificates are in use.
func parseCertificates(text []byte) ([]*x509.Certificate, error) {
	// A marker in UTF-16 has zeros if it is read as UTF-8, and in the reverse case U+2D2D.
	if bytes.ContainsAny(text, "\x00\u2d2d") {
		return nil, errors.New("the file is binary, or mixes encodings: convert it to PEM in UTF-8")
	}

	var certificates []*x509.Certificate
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == "CERTIFICATE" {
			certificate, err := x509.ParseCertificate(block.Bytes)
			if err != nil {
				return nil, fmt.Errorf("%w: remove or replace that certificate", err)
			}
			certificates = append(certificates, certificate)
		}
	}

	markers := bytes.Count(text, []byte("CERTIFICATE--")) + bytes.Count(text, []byte("PKCS7--"))
	if markers != 2*len(certificates) {
		return nil, errors.New("a certificate is incomplete or in another form: " +
			"write each one with `openssl x509`, and join them again")
	}
	if markers == 0 {
		return nil, errors.New("the file has no certificate: give one in PEM")
	}
	return certificates, nil
}

// reloadable is a value that follows its files, because a client may outlive its secrets (protocol
// H8). A file may be missing or half written during a rotation. The last valid value then stays.
type reloadable[T any] struct {
	// paths is empty if the value is fixed.
	paths []string
	parse func(files [][]byte) (T, error)
	log   *slog.Logger

	mu    sync.Mutex
	value T
	// files is the result of the last read, valid or not, and nil if that read failed. Only a
	// different result is parsed, so that a broken file causes one warning.
	files [][]byte
}

// load reads a value for the first time, when it has to be valid.
func load[T any](
	log *slog.Logger, parse func([][]byte) (T, error), paths ...string,
) (*reloadable[T], error) {
	r := &reloadable[T]{parse: parse, log: log}
	for _, path := range paths {
		file, err := readText(path)
		if err != nil {
			return nil, err
		}
		r.files = append(r.files, file)

		// The process may change its working directory later.
		if path, err = filepath.Abs(path); err == nil && isRegular(path) {
			r.paths = append(r.paths, path)
		}
	}

	// A pipe can be read only once.
	if len(r.paths) < len(paths) {
		r.paths = nil
	}

	var err error
	r.value, err = parse(r.files)
	return r, err
}

// current returns the value that the files have now, or else the last valid one.
func (r *reloadable[T]) current() T {
	if len(r.paths) == 0 {
		return r.value
	}

	r.mu.Lock()
	isChanged, err := r.reload()
	value := r.value
	r.mu.Unlock()

	if isChanged && err != nil {
		go r.log.Warn("quorate: the previous content of a file stays in use until you correct it",
			"files", r.paths, "error", err)
	} else if isChanged {
		go r.log.Info("quorate: reloaded a file", "files", r.paths)
	}
	return value
}

func (r *reloadable[T]) reload() (isChanged bool, err error) {
	files, err := readRegularFiles(r.paths)
	if slices.EqualFunc(files, r.files, bytes.Equal) {
		return false, nil
	}
	r.files = files
	if err != nil {
		return true, err
	}

	value, err := r.parse(files)
	if err == nil {
		r.value = value
	}
	return true, err
}

// readRegularFiles reads files, unless one has become something like a pipe, which could block.
func readRegularFiles(paths []string) ([][]byte, error) {
	files := make([][]byte, len(paths))
	for i, path := range paths {
		if !isRegular(path) {
			return nil, fmt.Errorf("%s is missing, or is not a regular file", path)
		}
		var err error
		if files[i], err = readText(path); err != nil {
			return nil, err
		}
	}
	return files, nil
}

func isRegular(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}

// readText reads a file as UTF-8. Windows may have saved it in UTF-16, with a byte order mark.
func readText(path string) ([]byte, error) {
	file, err := os.ReadFile(path)
	if pathErr := (*fs.PathError)(nil); errors.As(err, &pathErr) {
		return nil, fmt.Errorf("cannot read %s: %w: give the path of a readable file",
			printable(path), pathErr.Err)
	}

	var order binary.ByteOrder
	switch {
	case bytes.HasPrefix(file, []byte("\xff\xfe")):
		order = binary.LittleEndian
	case bytes.HasPrefix(file, []byte("\xfe\xff")):
		order = binary.BigEndian
	default:
		return file, err
	}
	units := make([]uint16, len(file)/2)
	for i := range units {
		units[i] = order.Uint16(file[2*i:])
	}
	return []byte(string(utf16.Decode(units))), err
}

// mayBeSecret matches an access token, PEM, a URL's password or query, and long encoded text.
var mayBeSecret = regexp.MustCompile(`quorate_[0-9a-f]{32}|-----|:.*@|\?|^[\w+=-]{32,}$`)

// printable quotes a setting for an error, unless the user may have put a secret there by mistake.
func printable(setting string) string {
	if mayBeSecret.MatchString(setting) {
		return "(a value that may be a secret)"
	}
	return strconv.Quote(setting)
}

// isVisibleASCII returns whether a text is safe to send in a header.
func isVisibleASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' })
}

package quorate

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
)

// listing returns the block of the manual that contains a text.
func listing(t *testing.T, part string) string {
	manual := must(os.ReadFile("../../docs/clients/go.md"))
	manual = append(manual, must(os.ReadFile("../../docs/guides/checkpoints.md"))...)
	blocks := strings.Split(string(manual), "```")
	for i := 1; i < len(blocks); i += 2 {
		if _, code, _ := strings.Cut(blocks[i], "\n"); strings.Contains(code, part) {
			return code
		}
	}
	t.Fatalf("the manual has no block with %q", part)
	return ""
}

// publish commits this module to a Git repository, and returns the variables with which Git finds
// that at the manual's URL.
var publish = sync.OnceValue(func() []string {
	must(0, os.CopyFS(scratch+"/origin/quorate/clients/go", os.DirFS(".")))
	replace(scratch+"/gitconfig", fmt.Sprintf("[user]\nname = test\nemail = test\n"+
		"[url \"file://%s/origin/\"]\ninsteadOf = https://git.example.com/\n", scratch))
	env := append(os.Environ(), "GIT_CONFIG_GLOBAL="+scratch+"/gitconfig")
	env = append(env, "GIT_ALLOW_PROTOCOL=https:file")

	git := exec.Command("sh", "-ec", "git init -b main; git add .; git commit -m test")
	git.Dir = scratch + "/origin/quorate"
	git.Env = env
	must(git.Output())
	return env
})

// building lets the first build compile this module for all later ones.
var building sync.Mutex

// build builds a program outside the checkout as the manual describes, without any module proxy. It
// returns the program's path.
func build(t *testing.T, source string) string {
	building.Lock()
	defer building.Unlock()
	dir := t.TempDir()
	replace(dir+"/main.go", source)

	script := exec.Command("sh", "-ec", `
		test -z "$(gofmt -l .)"
		go mod init example
		`+listing(t, "go mod edit"))
	script.Dir = dir
	// With the flags of the gate, the standard library is already compiled.
	script.Env = append(slices.Clone(publish()),
		"GOPROXY=off", "GOFLAGS=-race -modcacherw", "GOMODCACHE="+scratch+"/modules")
	if printed, err := script.CombinedOutput(); err != nil {
		t.Fatalf("%v:\n%s", err, printed)
	}
	return dir + "/example"
}

// workLog is the file in which workers log their steps. The order of its lines is the only clock.
type workLog struct {
	file *os.File
}

func newWorkLog(t *testing.T) workLog {
	path := filepath.Join(t.TempDir(), "log")
	work := workLog{must(os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(work)
		}
		work.file.Close()
	})
	return work
}

func (work workLog) String() string {
	return string(must(os.ReadFile(work.file.Name())))
}

// tokens returns the fencing token of each step.
func (work workLog) tokens() (tokens []uint64) {
	step := regexp.MustCompile(`with fencing token (\d+)\n`)
	for _, match := range step.FindAllStringSubmatch(work.String(), -1) {
		tokens = append(tokens, must(strconv.ParseUint(match[1], 10, 64)))
	}
	return tokens
}

// awaitStep waits for a new step whose fencing token is above a number, and returns that token.
func (work workLog) awaitStep(t *testing.T, above uint64) (token uint64) {
	t.Helper()
	before := len(work.tokens())
	until(t, "a worker takes a step", func() bool {
		token = slices.Max(append(work.tokens()[before:], 0))
		return token > above
	})
	return token
}

func (work workLog) startWorker(
	t *testing.T, path, owner string, config Config, endpoints ...string,
) *exec.Cmd {
	worker := exec.Command(path, owner)
	worker.Stderr = work.file
	worker.Env = []string{
		"QUORATE_ENDPOINTS=" + strings.Join(endpoints, ","),
		"QUORATE_CREDENTIAL_FILE=" + config.CredentialFile,
		"QUORATE_TLS_ROOTS=" + config.TLSRoots,
		"QUORATE_TLS_CERT=" + config.TLSCert,
		"QUORATE_TLS_KEY=" + config.TLSKey,
	}
	succeeds(t, worker.Start())
	t.Cleanup(func() {
		worker.Process.Kill()
		worker.Wait()
	})
	return worker
}

func stopWorker(t *testing.T, worker *exec.Cmd) {
	t.Helper()
	succeeds(t, worker.Process.Signal(syscall.SIGTERM))
	// After a data race, the exit code would be 66.
	succeeds(t, worker.Wait())
}

func TestTheWorkerOfTheManualIsShortAndWorksOnASecuredCluster(t *testing.T) {
	t.Parallel()
	source := listing(t, "client.Lead")
	equal(t, strings.Count(source, "\n") < 40, true)
	path := build(t, source)
	s := startSecured(t, 1)
	c := connect(t, s.config, s.urls...)
	work := newWorkLog(t)

	first := work.startWorker(t, path, "first", s.config, s.urls...)
	token := work.awaitStep(t, 0)
	second := work.startWorker(t, path, "second", s.config, s.urls...)
	must(c.Register(background, "jobs/1", "a"))
	until(t, "the leader sees the job", func() bool {
		return strings.Contains(work.String(), "1 jobs")
	})
	equal(t, must(c.Whereis(background, "progress")).Owner, "scheduler")

	stopWorker(t, first)
	work.awaitStep(t, token)
	stopWorker(t, second)
	equal(t, isFree(c, "scheduler")(), true)
	equal(t, slices.IsSorted(work.tokens()), true)
}

func TestTheOtherExampleOfTheManualPrintsWhatItSays(t *testing.T) {
	printsWhatItSays(t, listing(t, "client.Watch"))
}

func TestThePoolOfTheManualPrintsWhatItSays(t *testing.T) {
	printsWhatItSays(t, listing(t, "client.RunShards"))
}

func TestTheExampleOfCheckpointsPrintsWhatItSays(t *testing.T) {
	printsWhatItSays(t, listing(t, "checkpoint.Row"))
}

func printsWhatItSays(t *testing.T, source string) {
	t.Parallel()
	want := ""
	comment := regexp.MustCompile(`// prints: (.*\n)`)
	for _, match := range comment.FindAllStringSubmatch(source, -1) {
		want += match[1]
	}

	example := exec.Command(build(t, source))
	example.Env = []string{"QUORATE_ENDPOINTS=" + strings.Join(shared.urls, ",")}
	example.Stderr = newOutput(t)
	printed, err := example.Output()
	succeeds(t, err)
	equal(t, string(printed), want)
}

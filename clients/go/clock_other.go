//go:build !linux

package quorate

import (
	"sync"
	"time"
)

var elapsed = struct {
	sync.Mutex
	total time.Duration
	last  time.Time
}{last: time.Now()}

// sinceBoot returns a monotonic time that also counts the forward jumps of the wall clock, which
// is how a suspension shows on this system. Setting the clock forward can thus cost a lease, but
// can never extend one.
func sinceBoot() time.Duration {
	elapsed.Lock()
	defer elapsed.Unlock()

	now := time.Now()
	step := now.Sub(elapsed.last)
	if wall := now.Round(0).Sub(elapsed.last.Round(0)); wall-step >= suspensionMin {
		step = wall
	}
	elapsed.total += step
	elapsed.last = now
	return elapsed.total
}

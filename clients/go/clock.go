package quorate

import (
	"sync"
	"time"
)

const (
	// resumeCheckPeriod bounds how long after a suspension a lease's Done channel is closed.
	resumeCheckPeriod = 50 * time.Millisecond
	// suspensionMin is the difference between two clocks from which it counts as a suspension.
	suspensionMin = 10 * time.Millisecond
)

// clock measures the validity of leases. Go's timers and its monotonic time stop while the machine
// is suspended, but the servers keep counting. A holder that used them would wake up, and rely on a
// lease that has long expired.
type clock struct {
	// now returns the time since an arbitrary origin, including suspensions.
	now func() time.Duration

	// While there is a listener, one goroutine looks for suspensions.
	mu         sync.Mutex
	listeners  map[*Lease]struct{}
	isWatching bool
}

func newClock() *clock {
	return &clock{now: sinceBoot, listeners: map[*Lease]struct{}{}}
}

// notifyOfResume wakes a lease after each suspension, because its timers are late then.
func (c *clock) notifyOfResume(l *Lease) (stop func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.listeners[l] = struct{}{}
	if !c.isWatching {
		c.isWatching = true
		go c.watch(time.Now(), c.now())
	}

	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.listeners, l)
	}
}

// watch compares Go's monotonic time with this clock, beginning with one reading of each.
func (c *clock) watch(monotonic time.Time, own time.Duration) {
	for isWatching := true; isWatching; {
		time.Sleep(resumeCheckPeriod)
		awake := time.Since(monotonic)
		wasSuspended := c.now()-own-awake >= suspensionMin
		if wasSuspended {
			monotonic = time.Now()
			own = c.now()
		}

		c.mu.Lock()
		if wasSuspended {
			for l := range c.listeners {
				l.resume()
			}
		}
		isWatching = len(c.listeners) > 0
		c.isWatching = isWatching
		c.mu.Unlock()
	}
}

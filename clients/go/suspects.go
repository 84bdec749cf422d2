package regent

import (
	"sync"
	"time"
)

// A suspect that must wait is handed back for this long, because a crash would also count against a job that is merely held.
const suspectDelay = 2 * time.Second

// A suspect is a job that may have crashed its process. A crash expires the leases of all workers in the process, so a harmless job
// would reach MaxDeliveries together with the culprit. The broker separates the suspects of one queue, and this those of different ones.
var suspects suspectGate

type suspectGate struct {
	mu     sync.Mutex
	owner  *state
	leases int
}

// admit reports whether the suspect of this lease may run.
func (g *suspectGate) admit(s *state, l *lease) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.leases > 0 && g.owner != s {
		return false
	}
	g.owner, g.leases, l.isSuspect = s, g.leases+1, true
	return true
}

func (g *suspectGate) leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.leases--; g.leases == 0 {
		g.owner = nil
	}
}

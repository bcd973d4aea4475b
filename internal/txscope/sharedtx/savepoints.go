package sharedtx

import (
	"slices"
	"strconv"
)

// The library's savepoints have a number each, counted from 1: by a common name, those that overlap would undo each
// other.

// Savepoint begins a savepoint.
func Savepoint(number int) string { return "SAVEPOINT " + savepointName(number) }

// ReleaseSavepoint ends it, and keeps what was done since.
func ReleaseSavepoint(number int) string { return "RELEASE SAVEPOINT " + savepointName(number) }

// RollbackToSavepoint undoes what was done since.
func RollbackToSavepoint(number int) string { return "ROLLBACK TO SAVEPOINT " + savepointName(number) }

func savepointName(number int) string { return "idempotency_" + strconv.Itoa(number) }

// maxSavepoints is how many writes can be undone by themselves. PostgreSQL keeps 64 subtransactions of a backend in
// shared memory; with more, every snapshot on the server gets slower.
const maxSavepoints = 60

// savepoints are those of a transaction, and who has written since each of them. Nothing here sends anything.
type savepoints struct {
	base       savepoint   // what was written before there was any
	stack      []savepoint // outermost first
	writeCount int         // of those that were set for a write, and that the server remembers
}

type savepoint struct {
	label     string   // what its owner calls it
	owner     *Subtx   // who may go back to it; nil: nobody any more
	writtenBy []*Subtx // who has written since, up to the next savepoint
}

// top is where a write is noted.
func (s *savepoints) top() *savepoint {
	if len(s.stack) == 0 {
		return &s.base
	}
	return &s.stack[len(s.stack)-1]
}

// need says what a statement of p needs before it is sent. covered: if it fails, it can be undone without what anybody
// else has done. missing: for that a savepoint has to be set first, which is owner's.
func (s *savepoints) need(p *Subtx, reads bool) (covered, missing bool, owner *Subtx) {
	last := s.top()
	unused := len(s.stack) > 0 && len(last.writtenBy) == 0
	switch {
	case last.owner == p && !slices.ContainsFunc(last.writtenBy, func(by *Subtx) bool { return !by.inSavepointScopeOf(p) }):
		return true, false, nil // nobody else has written since, and p fails as a whole
	case reads:
		return true, !unused, nil // one savepoint serves all reads until something is written
	case s.writeCount >= maxSavepoints && !p.isHandler:
		p.hasUnprotectedWrite = p.hasUnprotectedWrite || !s.hasOwner(p)
		return false, false, nil
	}
	s.writeCount++
	if unused && last.owner == nil {
		last.owner = p
		return true, false, nil
	}
	return true, true, p
}

// recordWrite notes that p has written.
func (s *savepoints) recordWrite(p *Subtx) {
	last := s.top()
	if n := len(last.writtenBy); n == 0 || last.writtenBy[n-1] != p {
		last.writtenBy = append(last.writtenBy, p)
	}
}

// neededDepth is how many savepoints have to stay, because somebody may go back to the last of them.
func (s *savepoints) neededDepth() int {
	kept := len(s.stack)
	for kept > 0 && s.stack[kept-1].owner == nil {
		kept--
	}
	return kept
}

// recordRelease forgets all savepoints but for the first ones. What was written since is there all the same.
func (s *savepoints) recordRelease(kept int) {
	released := s.stack[kept:]
	s.stack = s.stack[:kept]
	for _, point := range released {
		for _, by := range point.writtenBy {
			s.recordWrite(by)
		}
	}
}

// recordRollback forgets what the transaction has gone back from: all since a savepoint, which stays.
func (s *savepoints) recordRollback(index int) {
	s.stack = s.stack[:index+1]
	s.stack[index].writtenBy = nil
}

// writers reports who has written behind some savepoints: own, and others.
func writers(points []savepoint, own func(*Subtx) bool) (mine, theirs bool) {
	for _, point := range points {
		for _, by := range point.writtenBy {
			mine, theirs = mine || own(by), theirs || !own(by)
		}
	}
	return mine, theirs
}

// firstOwnedBy is the index of the first savepoint that p may go back to, or -1.
func (s *savepoints) firstOwnedBy(p *Subtx) int {
	return slices.IndexFunc(s.stack, func(point savepoint) bool { return point.owner == p })
}

func (s *savepoints) hasOwner(p *Subtx) bool { return s.firstOwnedBy(p) >= 0 }

// disown says that p goes back no more.
func (s *savepoints) disown(p *Subtx) {
	for i := range s.stack {
		if s.stack[i].owner == p {
			s.stack[i].owner = nil
		}
	}
}

// passToParent leaves p's first savepoint to the transaction around p, if that has none before: it may have done nothing but
// begin p.
func (s *savepoints) passToParent(p *Subtx) {
	first, around := s.firstOwnedBy(p), s.firstOwnedBy(p.parent)
	if first >= 0 && (around < 0 || first < around) {
		s.stack[first].owner, s.stack[first].label = p.parent, ""
	}
}

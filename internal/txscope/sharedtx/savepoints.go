package sharedtx

import (
	"slices"
	"strconv"
)

// The library's savepoints have a number each, counted from 1: by a common name, those that overlap would undo each
// other.

// Savepoint begins a savepoint.
func Savepoint(number int) string { return "SAVEPOINT " + nameOf(number) }

// ReleaseSavepoint ends it, and keeps what was done since.
func ReleaseSavepoint(number int) string { return "RELEASE SAVEPOINT " + nameOf(number) }

// RollbackToSavepoint undoes what was done since.
func RollbackToSavepoint(number int) string { return "ROLLBACK TO SAVEPOINT " + nameOf(number) }

func nameOf(number int) string { return "idempotency_" + strconv.Itoa(number) }

// maxSavepoints is how many writes can be undone by themselves. PostgreSQL keeps 64 subtransactions of a backend in
// shared memory; with more, every snapshot on the server gets slower.
const maxSavepoints = 60

// savepoints are those of a transaction, and who has written since each of them. Nothing here sends anything.
type savepoints struct {
	start savepoint   // what was written before there was any
	set   []savepoint // outermost first
	count int         // of those that were set for a write, and that the server remembers
}

type savepoint struct {
	label string   // what its owner calls it
	owner *Subtx   // who may go back to it; nil: nobody any more
	wrote []*Subtx // who has written since, up to the next savepoint
}

// last is where a write is noted.
func (s *savepoints) last() *savepoint {
	if len(s.set) == 0 {
		return &s.start
	}
	return &s.set[len(s.set)-1]
}

// need says what a statement of p needs before it is sent. covered: if it fails, it can be undone without what anybody
// else has done. missing: for that a savepoint has to be set first, which is owner's.
func (s *savepoints) need(p *Subtx, reads bool) (covered, missing bool, owner *Subtx) {
	last := s.last()
	unused := len(s.set) > 0 && len(last.wrote) == 0
	switch {
	case last.owner == p && !slices.ContainsFunc(last.wrote, func(by *Subtx) bool { return !by.undoneBySavepointOf(p) }):
		return true, false, nil // nobody else has written since, and p fails as a whole
	case reads:
		return true, !unused, nil // one savepoint serves all reads until something is written
	case s.count >= maxSavepoints && !p.handler:
		p.exposed = p.exposed || !s.owns(p)
		return false, false, nil
	}
	s.count++
	if unused && last.owner == nil {
		last.owner = p
		return true, false, nil
	}
	return true, true, p
}

// wrote notes that p has written.
func (s *savepoints) wrote(p *Subtx) {
	last := s.last()
	if n := len(last.wrote); n == 0 || last.wrote[n-1] != p {
		last.wrote = append(last.wrote, p)
	}
}

// needed is how many savepoints have to stay, because somebody may go back to the last of them.
func (s *savepoints) needed() int {
	kept := len(s.set)
	for kept > 0 && s.set[kept-1].owner == nil {
		kept--
	}
	return kept
}

// release forgets all savepoints but for the first ones. What was written since is there all the same.
func (s *savepoints) release(kept int) {
	released := s.set[kept:]
	s.set = s.set[:kept]
	for _, point := range released {
		for _, by := range point.wrote {
			s.wrote(by)
		}
	}
}

// goneBack forgets what the transaction has gone back from: all since a savepoint, which stays.
func (s *savepoints) goneBack(index int) {
	s.set = s.set[:index+1]
	s.set[index].wrote = nil
}

// writers reports who has written behind some savepoints: own, and others.
func writers(points []savepoint, own func(*Subtx) bool) (mine, theirs bool) {
	for _, point := range points {
		for _, by := range point.wrote {
			mine, theirs = mine || own(by), theirs || !own(by)
		}
	}
	return mine, theirs
}

// first is the index of the first savepoint that p may go back to, or -1.
func (s *savepoints) first(p *Subtx) int {
	return slices.IndexFunc(s.set, func(point savepoint) bool { return point.owner == p })
}

func (s *savepoints) owns(p *Subtx) bool { return s.first(p) >= 0 }

// disown says that p goes back no more.
func (s *savepoints) disown(p *Subtx) {
	for i := range s.set {
		if s.set[i].owner == p {
			s.set[i].owner = nil
		}
	}
}

// inherit leaves p's first savepoint to the transaction around p, if that has none before: it may have done nothing but
// begin p.
func (s *savepoints) inherit(p *Subtx) {
	first, around := s.first(p), s.first(p.around)
	if first >= 0 && (around < 0 || first < around) {
		s.set[first].owner, s.set[first].label = p.around, ""
	}
}

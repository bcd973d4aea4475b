package main

// duplicates measures replays of a stored response. The library remembers the keys whose responses it has recently
// stored, and looks them up before it tries to claim them. Keys stored by the hand-written SQL simulate
// another process.
func (b *bench) duplicates() (*table, error) {
	t := &table{Title: "Duplicates", Columns: []string{"hand-written, ms", "same process ÷ hand-written", "other process ÷ hand-written"}}
	return t, b.forEachFixture([]condition{local, network}, func(s *fixture) error {
		redeliver := func(first, second approach) variant {
			return func() (float64, error) {
				events := s.newEvents(b.perRound(s.condition))
				if _, err := meanLatency(1, events, first.withResponse); err != nil {
					return 0, err
				}
				return meanLatency(1, events, second.withResponse)
			}
		}
		variants := []variant{redeliver(s.handWritten, s.handWritten)}
		for _, l := range s.libraries {
			variants = append(variants, redeliver(l, l), redeliver(s.handWritten, l))
		}
		took, err := b.compare(variants...)
		if err != nil {
			return err
		}
		handWritten := took[0]
		for i, l := range s.libraries {
			sameProcess := took[1+2*i]
			otherProcess := took[2+2*i]
			t.add(rowName(l.name, s.condition), spreadOf(handWritten), ratio(sameProcess, handWritten), ratio(otherProcess, handWritten))
		}
		t.groupRows()
		return nil
	})
}

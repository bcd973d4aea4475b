package main

// duplicates measures replays of a stored response. The library remembers the keys that its process has recently
// responded to, and looks those up before it claims. Keys that the hand-written SQL has stored stand in for those of
// another process.
func (b *bench) duplicates() (*table, error) {
	t := &table{Title: "A duplicate", Columns: []string{"hand-written, ms", "same process ÷ hand-written", "another process ÷ hand-written"}}
	return t, b.forEachSite([]condition{local, network}, func(s *site) error {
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
			anotherProcess := took[2+2*i]
			t.add(rowName(l.name, s.condition), spreadOf(handWritten), ratio(sameProcess, handWritten), ratio(anotherProcess, handWritten))
		}
		t.groupRows()
		return nil
	})
}

//go:build no_dobatch

package main

import (
	"time"

	"gorm.io/gorm"
)

// doBatch calls Do in a loop, so that releases without DoBatch also store keys for DoBatch to replay.
func doBatch(c client, source string, ids []string) (claimed []time.Time, err error) {
	for _, id := range ids {
		result, err := c.do(source, id, id, func(tx *gorm.DB) error { return recordEffect(tx, id) })
		if err != nil {
			return nil, err
		}
		claimed = append(claimed, result.ClaimedAt)
	}
	return claimed, nil
}

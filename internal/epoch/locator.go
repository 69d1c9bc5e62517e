package epoch

import "slices"

// A Locator tells another holder of a chain which epochs it need not send. As in Git's negotiation, it names the heads, and earlier
// epochs at growing distances, so that the other side finds a common ancestor even if it lacks the heads. Each epoch is named by the
// first bytes of its ID. Any bytes are a valid Locator; the empty Locator names no epoch.
type Locator []byte

const (
	locatorEntry = 8 // bytes
	locatorHeads = 8
	// MaxLocator is the greatest length of a Locator, in bytes. Further bytes are ignored.
	MaxLocator = 96 * locatorEntry
)

// ShortLocator returns a Locator of about 50 bytes, for messages that are sent often. If the other side lacks the last n epochs, it
// may send 3n epochs that this chain has.
func (c Chain) ShortLocator() Locator {
	return c.locator(func(distance int) int { return 4 * distance })
}

// Locator is like ShortLocator, but the other side sends at most n/8 epochs that this chain has.
func (c Chain) Locator() Locator {
	return c.locator(func(distance int) int { return distance + 1 + distance/8 })
}

func (c Chain) locator(next func(distance int) int) (l Locator) {
	for _, e := range c.heads[:min(len(c.heads), locatorHeads)] {
		l = append(l, e.ID[:locatorEntry]...)
	}
	for distance := 1; distance < len(c.all); distance = next(distance) {
		l = append(l, c.all[len(c.all)-1-distance].ID[:locatorEntry]...)
	}
	return l
}

// Missing encodes the epochs that the holder of a Locator may lack, ancestors first, for Merge. It stops before the first epoch that
// would exceed limit bytes.
func (c Chain) Missing(theirs Locator, limit int) (b []byte) {
	named := map[string]bool{}
	for entry := range slices.Chunk(theirs[:min(len(theirs), MaxLocator)], locatorEntry) {
		named[string(entry)] = true
	}
	var known set
	for i, n := range slices.Backward(c.graph.vertices) {
		if !known.has(i) && named[string(n.ID[:locatorEntry])] {
			known = known.union(n.past)
		}
	}
	for _, e := range c.all {
		if known.has(c.graph.at[e.ID]) {
			continue
		}
		if len(b)+len(e.encoded) > limit {
			break
		}
		b = append(b, e.encoded...)
	}
	return b
}

package epoch

import (
	"encoding/binary"
	"slices"
)

// A Locator tells another holder of a chain which epochs it need not send. As in Git's negotiation, it names the heads,
// and earlier epochs at growing distances, so that the other side finds a common ancestor even if it lacks the heads.
// Each epoch is named by the first bytes of its ID. Any bytes are a valid Locator; the empty Locator names no epoch.
type Locator []byte

const (
	// locatorEntry is the length of an entry in bytes. If a thief could make two epochs with the same entry, the holder
	// of one would never be sent the other, nor accept an eviction that descends from the other.
	locatorEntry = 24
	locatorHeads = 8
	// MaxLocator is the greatest length of a Locator, in bytes. Further bytes are ignored.
	MaxLocator = 96 * locatorEntry
)

// ShortLocator returns a Locator of 24 to about 200 bytes, for messages that are sent often. If the other side lacks
// the last n epochs, it may send 3n epochs that this chain has.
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

// Missing encodes the epochs that the holder of a Locator may lack, ancestors first, for Merge.
func (c Chain) Missing(theirs Locator) []byte { return encode(c.missing(theirs)) }

func (c Chain) missing(theirs Locator) []*Epoch {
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
	return slices.DeleteFunc(slices.Clone(c.all), func(e *Epoch) bool { return known.has(c.graph.at[e.ID]) })
}

// A request for a page is an offset into the result of Missing, followed by the Locator.
const offsetSize = 4 // bytes

// Page answers a request of [Chain.Fetch] with at most size bytes. A page may begin and end within an epoch.
func (c Chain) Page(request []byte, size int) (page []byte) {
	if len(request) < offsetSize {
		return nil
	}
	skip := int(min(binary.BigEndian.Uint32(request), MaxSize))
	for _, e := range c.missing(request[offsetSize:]) {
		b := e.encoded[min(skip, len(e.encoded)):]
		skip -= len(e.encoded) - len(b)
		page = append(page, b[:min(len(b), size-len(page))]...)
	}
	return page
}

// Fetch gets the epochs that the chain lacks from another holder, whom it need not trust. The function ask returns the
// result of the other holder's [Chain.Page] with the same size. After each page, learn merges encoded epochs and
// returns the resulting chain.
//
// Epochs that the chain has ignored are passed to learn again, because a later epoch may bring them along. Fetch ends
// without an error if they exceed a page. The error is that of ask or learn, or wraps ErrMalformed.
func (c Chain) Fetch(size int, ask func(request []byte) ([]byte, error), learn func([]byte) (Chain, error)) error {
	locator := c.Locator()
	var ignored, incomplete []byte
	for offset := 0; offset < MaxSize && len(ignored) <= size; offset += size {
		page, err := ask(append(binary.BigEndian.AppendUint32(nil, uint32(offset)), locator...))
		if err != nil {
			return err
		}
		received, rest, err := decodePrefix(slices.Concat(ignored, incomplete, page))
		if err != nil {
			return err
		}
		merged, err := learn(encode(received))
		if err != nil || len(page) < size {
			return err
		}
		ignored = encode(slices.DeleteFunc(received, func(e *Epoch) bool { return merged.Find(e.ID) != nil }))
		incomplete = rest
	}
	return nil
}

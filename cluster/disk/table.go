package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"runtime/debug"
	"sort"
	"sync"

	"github.com/dgraph-io/badger/v4/fb"
	badgeroptions "github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/badger/v4/y"
	"github.com/dgraph-io/ristretto/v2/z"
)

// A table of Badger never changes. Its file holds blocks of about 4 KiB, and then an index:
//
//	block … block │ index │ length of the index │ checksum of the index │ length of that checksum
//
// The index has the first key, the offset and the length of each block, and a Bloom filter of all keys.

// table remembers what a table's file held when it was verified, and compares parts of the file with that. Its methods
// are safe for concurrent use, except close.
type table struct {
	file *z.MmapFile
	// mapped is the index in the file, as Badger reads it. Reading it may fault; see catch.
	mapped []byte
	index  []byte   // a verified copy
	filter y.Filter // in index
	blocks []block
	last   []byte // the greatest key
}

// block describes a verified block.
type block struct {
	first          []byte // the least key, with its version; in table.index
	offset, length uint32
	sum            uint32 // CRC-32C
}

var errDamagedIndex = errors.New("the index has changed")

// openTable verifies a table. The caller must close the result.
func openTable(path string) (*table, error) {
	file, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	t := &table{file: file}
	err = catch(t.load)
	if err == nil { // after load, so that damage in between is noticed
		t.last, err = verifyTable(path, badgeroptions.None)
	}
	if err != nil {
		t.close()
		return nil, err
	}
	return t, nil
}

// load copies the index, and computes the checksums of the blocks.
func (t *table) load() error {
	var ok bool
	if t.mapped, ok = cutIndex(t.file.Data); !ok {
		return errDamagedTable
	}
	t.index = bytes.Clone(t.mapped)
	index := fb.GetRootAsTableIndex(t.index, 0)
	t.filter = index.BloomFilterBytes()
	var at fb.BlockOffset
	var end uint64
	for i := range index.OffsetsLength() {
		index.Offsets(&at, i)
		b := block{first: at.KeyBytes(), offset: at.Offset(), length: at.Len()}
		if uint64(b.offset) != end || b.length == 0 {
			return errDamagedTable
		}
		end += uint64(b.length)
		t.blocks = append(t.blocks, b)
	}
	if len(t.blocks) == 0 || end > uint64(len(t.file.Data)) {
		return errDamagedTable
	}
	return t.readBlocks(t.blocks, func(b *block, sum uint32) error {
		b.sum = sum
		return nil
	})
}

// cutIndex returns the index of a table. The result ok is false if the table is too short for its footer.
func cutIndex(table []byte) (index []byte, ok bool) {
	for range 2 { // the checksum, then the index
		end := len(table) - 4
		if end < 0 {
			return nil, false
		}
		size := binary.BigEndian.Uint32(table[end:])
		if uint64(size) > uint64(end) {
			return nil, false
		}
		index = table[end-int(size) : end]
		table = table[:end-int(size)]
	}
	return index, true
}

func (t *table) close() { _ = t.file.Close(-1) } // nothing was written

const readSize = 64 << 10

var readBuffers = sync.Pool{New: func() any { return new([readSize]byte) }}

// readBlocks calls fn with the present checksum of each of some adjacent blocks. It does not read through the memory
// map, where the blocks would count twice towards the resident memory.
func (t *table) readBlocks(blocks []block, fn func(b *block, sum uint32) error) error {
	buffer := readBuffers.Get().(*[readSize]byte)
	defer readBuffers.Put(buffer)
	last := &blocks[len(blocks)-1]
	next, end := int64(blocks[0].offset), int64(last.offset)+int64(last.length)
	var unread []byte
	for i := range blocks {
		var sum uint32
		for left := int(blocks[i].length); left > 0; {
			if len(unread) == 0 {
				unread = buffer[:min(readSize, end-next)]
				if _, err := t.file.Fd.ReadAt(unread, next); err != nil {
					return fmt.Errorf("read at byte %d: %w", next, err)
				}
				next += int64(len(unread))
			}
			n := min(left, len(unread))
			sum = crc32.Update(sum, castagnoli, unread[:n])
			unread = unread[n:]
			left -= n
		}
		if err := fn(&blocks[i], sum); err != nil {
			return err
		}
	}
	return nil
}

// check checks the whole file.
func (t *table) check() error {
	if err := t.checkIndex(func(*fb.TableIndex) bool { return bytes.Equal(t.mapped, t.index) }); err != nil {
		return err
	}
	return t.checkBlocks(0, len(t.blocks)-1)
}

// checkKey checks what Badger reads to look up a key. The parameter versioned is the key with the reader's version, and
// hash is [y.Hash] of the key.
func (t *table) checkKey(versioned []byte, hash uint32) error {
	if !t.spans(y.ParseKey(versioned)) || !t.filter.MayContain(hash) {
		return nil
	}
	err := t.checkIndex(func(mapped *fb.TableIndex) bool { return y.Filter(mapped.BloomFilterBytes()).MayContain(hash) })
	if err != nil {
		return err
	}
	i, err := t.seek(versioned)
	if err != nil {
		return err
	}
	if next := i + 1; next < len(t.blocks) && y.SameKey(t.blocks[next].first, versioned) {
		return t.checkBlocks(i, next)
	}
	return t.checkBlocks(i, i)
}

// checkPrefix checks what Badger reads to visit the keys with a prefix, beginning at a key with a version.
func (t *table) checkPrefix(prefix, versioned []byte, reverse bool) error {
	if !t.overlaps(prefix) {
		return nil
	}
	start, err := t.seek(versioned)
	if err != nil {
		return err
	}
	// The iterator ends at the first key without the prefix, which may be in one more block.
	if reverse {
		before := sort.Search(start, func(i int) bool { return comparePrefix(y.ParseKey(t.blocks[i].first), prefix) >= 0 })
		return t.checkBlocks(max(before-1, 0), min(start+1, len(t.blocks)-1))
	}
	after := sort.Search(len(t.blocks), func(i int) bool { return comparePrefix(y.ParseKey(t.blocks[i].first), prefix) > 0 })
	return t.checkBlocks(start, min(max(after, start), len(t.blocks)-1))
}

// checkSeek checks what Badger reads to seek a key within blocks that checkPrefix has checked.
func (t *table) checkSeek(prefix, versioned []byte) error {
	if !t.overlaps(prefix) {
		return nil
	}
	_, err := t.seek(versioned)
	return err
}

// spans reports whether a key lies between the table's least and greatest key.
func (t *table) spans(key []byte) bool {
	return bytes.Compare(y.ParseKey(t.blocks[0].first), key) <= 0 && bytes.Compare(t.last, key) >= 0
}

// overlaps reports whether keys with a prefix lie between the table's least and greatest key.
func (t *table) overlaps(prefix []byte) bool {
	return comparePrefix(y.ParseKey(t.blocks[0].first), prefix) <= 0 && comparePrefix(t.last, prefix) >= 0
}

// comparePrefix compares a key with the keys that have a prefix.
func comparePrefix(key, prefix []byte) int {
	return bytes.Compare(key[:min(len(key), len(prefix))], prefix)
}

// seek returns the block in which Badger begins to search for a key with a version. It checks the entries of the index
// that Badger's binary search visits.
func (t *table) seek(versioned []byte) (int, error) {
	var after int
	err := t.checkIndex(func(mapped *fb.TableIndex) bool {
		same := true
		after = sort.Search(len(t.blocks), func(i int) bool {
			same = same && t.isListed(mapped, i)
			return y.CompareKeys(t.blocks[i].first, versioned) > 0
		})
		return same
	})
	return max(after-1, 0), err
}

// checkBlocks checks the blocks from first to last, and their entries in the index.
func (t *table) checkBlocks(first, last int) error {
	err := t.checkIndex(func(mapped *fb.TableIndex) bool {
		for i := first; i <= last; i++ {
			if !t.isListed(mapped, i) {
				return false
			}
		}
		return true
	})
	if err != nil {
		return err
	}
	return t.readBlocks(t.blocks[first:last+1], func(b *block, sum uint32) error {
		if sum != b.sum {
			return fmt.Errorf("the block at byte %d has changed", b.offset)
		}
		return nil
	})
}

// isListed reports whether an index has the right entry for block i.
func (t *table) isListed(index *fb.TableIndex, i int) bool {
	var at fb.BlockOffset
	b := &t.blocks[i]
	return index.Offsets(&at, i) && at.Offset() == b.offset && at.Len() == b.length && bytes.Equal(at.KeyBytes(), b.first)
}

// checkIndex returns errDamagedIndex unless the index in the file can be read, and passes a test.
func (t *table) checkIndex(passes func(mapped *fb.TableIndex) bool) error {
	err := catch(func() error {
		if !passes(fb.GetRootAsTableIndex(t.mapped, 0)) {
			return errDamagedIndex
		}
		return nil
	})
	if err != nil {
		return errDamagedIndex
	}
	return nil
}

// catch calls fn, and returns errDamagedTable if fn panics or faults. A read of a memory map faults if the disk fails,
// or if the file has become shorter.
func catch(fn func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if recover() != nil {
			err = errDamagedTable
		}
	}()
	return fn()
}

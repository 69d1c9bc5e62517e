package history

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
)

// A block is written once, from front to back, and replaced as a whole. Reading one device costs a search in the index:
//
//	rows      CBOR, by series
//	index     for each row: series (8 bytes), where the row ends (4)
//	trailer   number of rows (4), steps of the day (2), format (2), CRC-32C of all before it (4)

const (
	entrySize   = 12
	trailerSize = 12
	blockFormat = 1
	maxBlock    = 256 << 20 // bytes: 200,000 devices
	maxRow      = 8 << 20   // bytes
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// blockID names a block and its file.
type blockID struct {
	_       struct{} `cbor:",toarray"`
	Day     day
	Gateway cluster.GatewayID
}

func (id blockID) String() string {
	return id.Day.start().Format(time.DateOnly) + "_" + id.Gateway.String()
}

func parseBlockID(name string) (id blockID, ok bool) {
	date, node, _ := strings.Cut(name, "_")
	t, err := time.Parse(time.DateOnly, date)
	n, err2 := cluster.ParseNode(node)
	id = blockID{Day: dayOf(t), Gateway: n}
	return id, err == nil && err2 == nil && id.String() == name
}

// compare puts older blocks first.
func (id blockID) compare(o blockID) int {
	return cmp.Or(cmp.Compare(id.Day, o.Day), slices.Compare(id.Gateway[:], o.Gateway[:]))
}

// summary is enough to tell whether two gateways have the same block.
type summary struct {
	_     struct{} `cbor:",toarray"`
	Size  int64
	Steps int // fineSteps or coarseSteps
	Sum   uint32
}

// block reads one.
type block struct {
	summary
	file  io.ReaderAt
	index io.ReaderAt
	rows  int
}

func openBlock(file io.ReaderAt, size int64) (*block, error) {
	var t [trailerSize]byte
	if size < trailerSize || size > maxBlock {
		return nil, errMalformed
	}
	if _, err := file.ReadAt(t[:], size-trailerSize); err != nil {
		return nil, err
	}
	s := summary{Size: size, Steps: int(binary.BigEndian.Uint16(t[4:])), Sum: binary.BigEndian.Uint32(t[8:])}
	indexSize := int64(binary.BigEndian.Uint32(t[:])) * entrySize
	if indexSize > size-trailerSize || s.Steps != fineSteps && s.Steps != coarseSteps || binary.BigEndian.Uint16(t[6:]) != blockFormat {
		return nil, errMalformed
	}
	return &block{s, file, io.NewSectionReader(file, size-trailerSize-indexSize, indexSize), int(indexSize / entrySize)}, nil
}

func (b *block) entry(i int) (s series, end int64, err error) {
	if i < 0 {
		return 0, 0, nil
	}
	var e [entrySize]byte
	_, err = b.index.ReadAt(e[:], int64(i)*entrySize)
	return series(binary.BigEndian.Uint64(e[:])), int64(binary.BigEndian.Uint32(e[8:])), err
}

// row returns the zero row if the block has none of that series.
func (b *block) row(s series) (r row, err error) {
	among := b.rows
	if s <= connectedSeries { // they come first, and every query reads one
		among = min(among, int(s)+1)
	}
	i, found := sort.Find(among, func(i int) int {
		at, _, e := b.entry(i)
		err = cmp.Or(err, e)
		return cmp.Compare(s, at)
	})
	if err != nil || !found {
		return row{}, err
	}
	_, begin, err := b.entry(i - 1)
	_, end, err2 := b.entry(i)
	if err != nil || err2 != nil || end <= begin || end-begin > maxRow || end > b.Size {
		return row{}, cmp.Or(err, err2, errMalformed)
	}
	encoded := make([]byte, end-begin)
	if _, err := b.file.ReadAt(encoded, begin); err != nil {
		return row{}, err
	}
	if cbor.Unmarshal(encoded, &r) != nil || r.check(b.Steps) != nil {
		return row{}, errMalformed
	}
	return r, nil
}

// source is rows for a new block.
type source struct {
	steps  int
	series []series
	row    func(series) (row, error)
}

// source checks the whole block, and keeps its index in memory.
func (b *block) source() (source, error) {
	sum := crc32.New(castagnoli)
	if _, err := io.Copy(sum, io.NewSectionReader(b.file, 0, b.Size-crc32.Size)); err != nil {
		return source{}, err
	}
	if sum.Sum32() != b.Sum {
		return source{}, fmt.Errorf("%w: wrong checksum", errMalformed)
	}
	index := make([]byte, b.rows*entrySize)
	if _, err := b.index.ReadAt(index, 0); err != nil && (b.rows > 0 || !errors.Is(err, io.EOF)) {
		return source{}, err
	}
	b.index = bytes.NewReader(index)
	src := source{steps: b.Steps, row: b.row}
	for e := range slices.Chunk(index, entrySize) {
		src.series = append(src.series, series(binary.BigEndian.Uint64(e)))
	}
	return src, nil
}

// writeBlock merges sources into a block of that many steps, or fewer if a source has fewer.
func writeBlock(to io.Writer, steps int, sources ...source) (summary, error) {
	var all []series
	for _, src := range sources {
		all, steps = append(all, src.series...), min(steps, src.steps)
	}
	slices.Sort(all)
	all = slices.Compact(all)
	sum := crc32.New(castagnoli)
	w, index, size := io.MultiWriter(to, sum), make([]byte, 0, len(all)*entrySize+trailerSize), 0
	for _, s := range all {
		var merged row
		for _, src := range sources {
			r, err := src.row(s)
			if err != nil {
				return summary{}, err
			}
			if src.steps > steps {
				r = r.coarse()
			}
			merged = merged.merge(r)
		}
		n, err := w.Write(encode(merged))
		if err != nil {
			return summary{}, err
		}
		if size += n; size+cap(index) > maxBlock {
			return summary{}, fmt.Errorf("a day of one gateway takes more than %d bytes", maxBlock)
		}
		index = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(index, uint64(s)), uint32(size))
	}
	index = binary.BigEndian.AppendUint32(index, uint32(len(all)))
	index = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(index, uint16(steps)), blockFormat)
	if _, err := w.Write(index); err != nil {
		return summary{}, err
	}
	_, err := to.Write(sum.Sum(nil))
	return summary{Size: int64(size + len(index) + crc32.Size), Steps: steps, Sum: sum.Sum32()}, err
}

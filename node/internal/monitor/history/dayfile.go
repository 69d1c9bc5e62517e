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

	"gatemesh/internal/gateway"
)

// A day file is written sequentially and only ever replaced as a whole. Reading one device takes a binary search of the
// index:
//
//	rows      CBOR, by series
//	index     for each row: series (8 bytes), where the row ends (4)
//	trailer   number of rows (4), intervals per day (2), format (2), CRC-32C of all before it (4)

const (
	entrySize     = 12
	trailerSize   = 12
	dayFileFormat = 2
	maxDayFile    = 256 << 20 // in bytes; enough for 200,000 devices
	maxRow        = 8 << 20   // bytes
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// dayFileID identifies a day file.
type dayFileID struct {
	_       struct{} `cbor:",toarray"`
	Day     day
	Gateway gateway.ID
}

func (id dayFileID) String() string {
	return id.Day.start().Format(time.DateOnly) + "_" + id.Gateway.String()
}

func parseDayFileID(name string) (id dayFileID, ok bool) {
	date, node, _ := strings.Cut(name, "_")
	t, err := time.Parse(time.DateOnly, date)
	n, err2 := gateway.ParseID(node)
	id = dayFileID{Day: dayOf(t), Gateway: n}
	return id, err == nil && err2 == nil && id.String() == name
}

// compare orders older day files first.
func (id dayFileID) compare(o dayFileID) int {
	return cmp.Or(cmp.Compare(id.Day, o.Day), slices.Compare(id.Gateway[:], o.Gateway[:]))
}

// summary is the metadata by which gateways compare their copies of a day file.
type summary struct {
	_         struct{} `cbor:",toarray"`
	Size      int64
	Intervals int // fineIntervals or coarseIntervals
	Sum       uint32
}

// dayFile is an open day file, which holds one gateway's rows for one day.
type dayFile struct {
	summary
	file  io.ReaderAt
	index io.ReaderAt
	rows  int
}

func openDayFile(file io.ReaderAt, size int64) (*dayFile, error) {
	var t [trailerSize]byte
	if size < trailerSize || size > maxDayFile {
		return nil, errMalformed
	}
	if _, err := file.ReadAt(t[:], size-trailerSize); err != nil {
		return nil, err
	}
	s := summary{Size: size, Intervals: int(binary.BigEndian.Uint16(t[4:])), Sum: binary.BigEndian.Uint32(t[8:])}
	indexSize := int64(binary.BigEndian.Uint32(t[:])) * entrySize
	if indexSize > size-trailerSize || (s.Intervals != fineIntervals && s.Intervals != coarseIntervals) ||
		binary.BigEndian.Uint16(t[6:]) != dayFileFormat {
		return nil, errMalformed
	}
	return &dayFile{
		s, file, io.NewSectionReader(file, size-trailerSize-indexSize, indexSize), int(indexSize / entrySize),
	}, nil
}

func (b *dayFile) entry(i int) (s series, end int64, err error) {
	if i < 0 {
		return 0, 0, nil
	}
	var e [entrySize]byte
	_, err = b.index.ReadAt(e[:], int64(i)*entrySize)
	return series(binary.BigEndian.Uint64(e[:])), int64(binary.BigEndian.Uint32(e[8:])), err
}

// row returns the row of a series, or the zero row if there is none.
func (b *dayFile) row(s series) (r row, err error) {
	among := b.rows
	if s <= connectedSeries { // these two series sort first, and every query reads one, so narrow the search
		among = min(among, int(s)+1)
	}
	i, found := sort.Find(among, func(i int) int {
		at, _, e := b.entry(i)
		if err == nil {
			err = e
		}
		return cmp.Compare(s, at)
	})
	if err != nil || !found {
		return row{}, err
	}
	_, begin, err := b.entry(i - 1)
	if err != nil {
		return row{}, err
	}
	_, end, err := b.entry(i)
	if err != nil {
		return row{}, err
	}
	if end <= begin || end-begin > maxRow || end > b.Size {
		return row{}, errMalformed
	}
	encoded := make([]byte, end-begin)
	if _, err := b.file.ReadAt(encoded, begin); err != nil {
		return row{}, err
	}
	if cbor.Unmarshal(encoded, &r) != nil || r.check(b.Intervals) != nil {
		return row{}, errMalformed
	}
	return r, nil
}

// source supplies rows for writing a day file.
type source struct {
	intervals int
	series    []series
	row       func(series) (row, error)
}

// source verifies the file's checksum, loads its index into memory, and returns its rows as a source.
func (b *dayFile) source() (source, error) {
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
	src := source{intervals: b.Intervals, row: b.row}
	for e := range slices.Chunk(index, entrySize) {
		src.series = append(src.series, series(binary.BigEndian.Uint64(e)))
	}
	return src, nil
}

// writeDayFile merges sources into a day file with the given number of intervals, or fewer if a source has fewer.
func writeDayFile(to io.Writer, intervals int, sources ...source) (summary, error) {
	var all []series
	for _, src := range sources {
		all = append(all, src.series...)
		intervals = min(intervals, src.intervals)
	}
	slices.Sort(all)
	all = slices.Compact(all)
	sum := crc32.New(castagnoli)
	w := io.MultiWriter(to, sum)
	index := make([]byte, 0, len(all)*entrySize+trailerSize)
	size := 0
	for _, s := range all {
		var merged row
		for _, src := range sources {
			r, err := src.row(s)
			if err != nil {
				return summary{}, err
			}
			if src.intervals > intervals {
				r = r.coarse()
			}
			merged = merged.merge(r)
		}
		n, err := w.Write(encode(merged))
		if err != nil {
			return summary{}, err
		}
		size += n
		if size+cap(index) > maxDayFile {
			return summary{}, fmt.Errorf("the day file would exceed %d bytes", maxDayFile)
		}
		index = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(index, uint64(s)), uint32(size))
	}
	index = binary.BigEndian.AppendUint32(index, uint32(len(all)))
	index = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(index, uint16(intervals)), dayFileFormat)
	if _, err := w.Write(index); err != nil {
		return summary{}, err
	}
	_, err := to.Write(sum.Sum(nil))
	return summary{Size: int64(size + len(index) + crc32.Size), Intervals: intervals, Sum: sum.Sum32()}, err
}

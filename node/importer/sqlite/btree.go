package sqlite

import (
	"fmt"
	"slices"
)

const (
	maxRows  = 1 << 18 // of a table
	maxDepth = 20      // of a tree, as in SQLite

	interiorPage = 5
	leafPage     = 13
)

// scanner collects the rows of one tree.
type scanner struct {
	*DB
	columns map[string]column
	seen    map[uint32]bool // pages; only a damaged tree leads to one twice
	left    uint64          // bytes that further rows can have without overlapping
	rows    []Row
}

func (db *DB) scan(root uint32, columns map[string]column) ([]Row, error) {
	s := scanner{DB: db, columns: columns, seen: map[uint32]bool{}, left: uint64(len(db.file) + len(db.logged)*db.pageSize)}
	err := s.walk(root, 0)
	return s.rows, err
}

// visit returns a page the first time, and then nil.
func (s *scanner) visit(number uint32) []byte {
	if s.seen[number] {
		return nil
	}
	s.seen[number] = true
	return s.page(number)
}

func (s *scanner) walk(number uint32, depth int) error {
	page := s.visit(number)
	if page == nil || depth > maxDepth {
		return damaged(number)
	}
	header := page
	if number == 1 {
		header = page[headerSize:]
	}
	kind, cells, offsets := header[0], int(be.Uint16(header[3:])), header[8:]
	if kind == interiorPage {
		offsets = header[12:]
	}
	if kind != interiorPage && kind != leafPage || 2*cells > len(offsets) {
		return damaged(number)
	}
	for i := range cells {
		switch offset := int(be.Uint16(offsets[2*i:])); {
		case offset+4 > len(page):
			return damaged(number)
		case kind == interiorPage:
			if err := s.walk(be.Uint32(page[offset:]), depth+1); err != nil {
				return err
			}
		case len(s.rows) == maxRows:
			return fmt.Errorf("more than %d rows", maxRows)
		case !s.addRow(page[offset:]):
			return damaged(number)
		}
	}
	if kind == interiorPage {
		return s.walk(be.Uint32(header[8:]), depth+1)
	}
	return nil
}

// addRow reports whether the cell of a leaf is intact.
func (s *scanner) addRow(cell []byte) bool {
	size, cell, _ := varint(cell)
	id, cell, ok := varint(cell)
	if !ok || size > s.left || len(s.rows) > 0 && int64(id) <= s.rows[len(s.rows)-1].ID {
		return false
	}
	s.left -= size
	row := Row{ID: int64(id), record: s.payload(cell, int(size)), columns: s.columns}
	s.rows = append(s.rows, row)
	return eachValue(row.record, func(int, uint64, []byte) {})
}

// payload returns the bytes that begin in a cell and go on in overflow pages, or nil.
func (s *scanner) payload(cell []byte, size int) []byte {
	most, least := s.usable-35, (s.usable-12)*32/255-23
	if size <= most {
		if size > len(cell) {
			return nil
		}
		return cell[:size]
	}
	local := least + (size-least)%(s.usable-4)
	if local > most {
		local = least
	}
	if local+4 > len(cell) {
		return nil
	}
	payload := slices.Clone(cell[:local])
	for page := cell[local:]; len(payload) < size; {
		if page = s.visit(be.Uint32(page)); page == nil {
			return nil
		}
		payload = append(payload, page[4:]...)
	}
	return payload[:size]
}

// varint cuts a number off data. Unlike in package binary, the high bits come first and a ninth byte counts in full.
func varint(data []byte) (n uint64, rest []byte, ok bool) {
	for i, c := range data {
		if i == 8 {
			return n<<8 | uint64(c), data[9:], true
		}
		if n = n<<7 | uint64(c&0x7f); c < 0x80 {
			return n, data[i+1:], true
		}
	}
	return 0, nil, false
}

// fixedSizes has the bytes of each serial type below those of blobs and text.
var fixedSizes = [12]uint64{1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8, 7: 8}

// eachValue calls f for the values of a record, and reports whether that is intact.
func eachValue(record []byte, f func(index int, serialType uint64, data []byte)) bool {
	end, rest, ok := varint(record)
	start := uint64(len(record) - len(rest))
	if !ok || end < start || end > uint64(len(record)) {
		return false
	}
	types, body := record[start:end], record[end:]
	for i := 0; len(types) > 0; i++ {
		serialType, rest, ok := varint(types)
		size := (serialType - 12) / 2
		if serialType < 12 {
			size = fixedSizes[serialType]
		}
		if !ok || size > uint64(len(body)) {
			return false
		}
		f(i, serialType, body[:size])
		types, body = rest, body[size:]
	}
	return len(body) == 0
}

// Package sqlite reads whole tables from the bytes of an SQLite database and its write-ahead log, as
// https://sqlite.org/fileformat2.html describes them. It runs no SQL, and its time and memory grow only with its input.
//
// The ports of SQLite to Go would add 4 to 5 MB to every gateway, and a minute to every build.
package sqlite

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
)

var be = binary.BigEndian

const headerSize = 100

// DB is a database as its last commit left it.
type DB struct {
	file     []byte
	logged   map[uint32][]byte // by number, the pages that the log replaces
	pageSize int
	usable   int // bytes of a page that are not reserved for extensions
	schema   []Row
}

// Is reports whether a file begins like a database.
func Is(file []byte) bool { return bytes.HasPrefix(file, []byte("SQLite format 3\x00")) }

// Unfinished reports whether the file NAME-journal says that a change is partly written to the database.
func Unfinished(journal []byte) bool {
	return bytes.HasPrefix(journal, []byte("\xd9\xd5\x05\xf9\x20\xa1\x63\xd7"))
}

// Open reads the list of tables. log is the file NAME-wal, or nil. Errors of this package quote nothing from either.
func Open(file, log []byte) (*DB, error) {
	if !Is(file) || len(file) < headerSize {
		return nil, errors.New("not an SQLite database")
	}
	db := &DB{file: file, logged: map[uint32][]byte{}, pageSize: int(file[16])<<8 | int(file[17])<<16}
	db.usable = db.pageSize - int(file[20])
	if bits.OnesCount(uint(db.pageSize)) != 1 || db.pageSize > 1<<16 || db.usable < 480 || file[19] > 2 {
		return nil, damaged(1)
	}
	db.replay(log)
	if first := db.page(1); first != nil && be.Uint32(first[56:]) > 1 {
		return nil, errors.New("the database is not in UTF-8")
	}
	var err error
	if db.schema, err = db.scan(1, schemaColumns); err != nil {
		return nil, err
	}
	return db, nil
}

func damaged(page uint32) error {
	return fmt.Errorf("page %d of the database is damaged or missing", page)
}

// LacksLog reports whether the database is in WAL mode and no commit was found in a log. Either it was closed
// cleanly, or it was copied without its last changes: the file does not say which.
func (db *DB) LacksLog() bool { return db.file[19] == 2 && len(db.logged) == 0 }

// page returns the usable bytes of a page, or nil. The first has number 1.
func (db *DB) page(number uint32) []byte {
	if page, ok := db.logged[number]; ok {
		return page[:db.usable]
	}
	if number == 0 || number > uint32(len(db.file)/db.pageSize) {
		return nil
	}
	return db.file[int(number-1)*db.pageSize:][:db.usable]
}

// replay takes the committed pages from the log. As for SQLite, the log ends at the first frame with a wrong salt or
// checksum: what follows is half written, or left from before the log was last reused.
func (db *DB) replay(log []byte) {
	const magic, logHeader, frameHeader = 0x377f0682, 32, 24
	if len(log) < logHeader || be.Uint32(log)&^1 != magic || be.Uint32(log[8:]) != uint32(db.pageSize) {
		return
	}
	sum := checksum{order: binary.LittleEndian}
	if log[3]&1 == 1 {
		sum.order = be
	}
	if sum.add(log[:24]) != be.Uint64(log[24:]) {
		return
	}
	var pending [][]byte
	for rest, size := log[logHeader:], frameHeader+db.pageSize; len(rest) >= size; rest = rest[size:] {
		frame := rest[:size]
		sum.add(frame[:8])
		if !bytes.Equal(frame[8:16], log[16:24]) || sum.add(frame[frameHeader:]) != be.Uint64(frame[16:]) {
			return
		}
		pending = append(pending, frame)
		if commits := be.Uint32(frame[4:]) != 0; commits {
			for _, frame := range pending {
				db.logged[be.Uint32(frame)] = frame[frameHeader:]
			}
			pending = nil
		}
	}
}

// checksum runs through a whole log.
type checksum struct {
	order  binary.ByteOrder
	s0, s1 uint32
}

func (c *checksum) add(data []byte) uint64 {
	for ; len(data) > 0; data = data[8:] {
		c.s0 += c.order.Uint32(data) + c.s1
		c.s1 += c.order.Uint32(data[4:]) + c.s0
	}
	return uint64(c.s0)<<32 | uint64(c.s1)
}

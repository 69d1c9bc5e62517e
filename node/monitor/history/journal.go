package history

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
)

// journal holds this gateway's records until they are in a day file. It is not fsynced: it survives a process crash, and the
// copies on other gateways survive a machine crash. A frame is a length (4 bytes), a CRC-32C (4 bytes), and records.
type journal struct {
	path string
	file *os.File // nil until the first write
	size int64    // bytes in complete frames
}

const (
	frameHeader = 8
	maxJournal  = 8 << 20 // size in bytes that triggers a compaction
)

// read returns the records up to the first damaged frame, which the next write overwrites.
func (j *journal) read() (all []record, err error) {
	f, err := os.Open(j.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, 4*maxJournal))
	for len(b) > frameHeader {
		n := frameHeader + int64(binary.BigEndian.Uint32(b))
		if n == frameHeader || n > int64(len(b)) || crc32.Checksum(b[frameHeader:n], castagnoli) != binary.BigEndian.Uint32(b[4:]) {
			break
		}
		records, _ := decodeRecords(b[frameHeader:n]) // none, if a later version wrote them
		all, b, j.size = append(all, records...), b[n:], j.size+n
	}
	return all, err
}

func (j *journal) write(records []byte) (err error) {
	if j.file == nil {
		if err := os.MkdirAll(filepath.Dir(j.path), 0o700); err != nil {
			return err
		}
		if j.file, err = os.OpenFile(j.path, os.O_WRONLY|os.O_CREATE, 0o600); err != nil {
			return err
		}
	}
	frame := binary.BigEndian.AppendUint32(make([]byte, 0, frameHeader+len(records)), uint32(len(records)))
	frame = append(binary.BigEndian.AppendUint32(frame, crc32.Checksum(records, castagnoli)), records...)
	if _, err := j.file.WriteAt(frame, j.size); err != nil {
		return err
	}
	j.size += int64(len(frame))
	return nil
}

// remove empties the journal.
func (j *journal) remove() error {
	err := j.close()
	if e := os.Remove(j.path); e != nil && !errors.Is(e, fs.ErrNotExist) {
		return e
	}
	j.size = 0
	return err
}

func (j *journal) close() error {
	if j.file == nil {
		return nil
	}
	f := j.file
	j.file = nil
	return f.Close()
}

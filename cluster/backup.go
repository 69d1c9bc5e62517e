package cluster

import (
	"bufio"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"time"

	"gatemesh/cluster/crdt"
)

// A backup is a stream: 16 bytes of magic, then frames.
//
//	length   4 bytes, big-endian: of the body
//	kind     1 byte
//	body     h  CBOR: format, cluster, date, program version; the first frame
//	         p  a part of a delta for an empty store, see Delta
//	         e  CBOR: counts, SHA-256 of everything before this frame; the last frame
//
// A backup holds no disk-local data, such as the identity or device timestamps. Nor does it hold the devices'
// endpoints: a gateway that is restored for a drill would take the devices from the running cluster. A backup is not
// encrypted.
const (
	backupMagic  = "gatemesh backup\n"
	backupFormat = 8        // 1 to 7 were never released
	maxBackup    = 16 << 30 // bytes

	frameHead = 'h'
	framePart = 'p'
	frameEnd  = 'e'
)

// Backup describes a backup.
type Backup struct {
	Cluster [16]byte
	Made    time.Time // to the second
	Version string    // version of the program that wrote the backup; at most 255 bytes
	Cells   uint64
	Devices uint64 // number of devices, excluding deleted ones
}

type wireBackupHead struct {
	Format  uint64 `cbor:"1,keyasint"`
	Cluster []byte `cbor:"2,keyasint"`
	Made    int64  `cbor:"3,keyasint"` // Unix seconds
	Version string `cbor:"4,keyasint,omitempty"`
}

type wireBackupEnd struct {
	Cells   uint64 `cbor:"1,keyasint"`
	Devices uint64 `cbor:"2,keyasint"`
	Sum     []byte `cbor:"3,keyasint"`
}

// count adds the cells of a part.
func (b *Backup) count(cells []crdt.PlacedCell) {
	b.Cells += uint64(len(cells))
	for _, r := range cells {
		if isDevice(r.Ref) && r.Cell.Field == "" && r.Cell.Generation%2 == 1 {
			b.Devices++
		}
	}
}

// Backup writes a snapshot of the store to w, with the metadata in b. It returns b with the counts filled in. The store
// accepts writes during the backup, but Close blocks until the backup ends. After an error the stream is incomplete,
// and ReadBackup rejects it. The error is ErrAwaitingEpoch while the gateway awaits a renewal: a gateway that is
// restored from such a backup could never become a member.
func (s *Store) Backup(w io.Writer, b Backup) (Backup, error) {
	if err := s.CheckEntered(); err != nil {
		return b, err
	}
	b.Cells = 0
	b.Devices = 0
	bw := &backupWriter{w: w, sum: sha256.New()}
	bw.raw([]byte(backupMagic))
	bw.frame(frameHead, must(encoder.Marshal(wireBackupHead{backupFormat, b.Cluster[:], b.Made.Unix(), b.Version})))
	for data, err := range s.Delta(nil) {
		if err != nil {
			return b, err
		}
		p, err := crdt.DecodeCells(data)
		if err != nil {
			return b, err
		}
		b.count(p)
		bw.frame(framePart, data)
		if bw.err != nil {
			break
		}
	}
	bw.frame(frameEnd, must(encoder.Marshal(wireBackupEnd{b.Cells, b.Devices, bw.sum.Sum(nil)})))
	if bw.err != nil {
		return b, fmt.Errorf("write backup: %w", bw.err)
	}
	return b, nil
}

// backupWriter computes the checksum of what it writes, and keeps the first error.
type backupWriter struct {
	w   io.Writer
	sum hash.Hash
	err error
}

func (w *backupWriter) raw(b []byte) {
	if w.err == nil {
		w.sum.Write(b)
		_, w.err = w.w.Write(b)
	}
}

func (w *backupWriter) frame(kind byte, body []byte) {
	head := binary.BigEndian.AppendUint32(make([]byte, 0, 5), uint32(len(body)))
	w.raw(append(head, kind))
	w.raw(body)
}

// ErrOldBackup says that a backup has a format from before the first release.
var ErrOldBackup = errors.New("the backup was made by an older build of gatemesh, whose data this version cannot read")

// BackupError says what is wrong with a backup.
type BackupError struct {
	Offset int64  // byte offset of the faulty frame in the stream
	Reason string // "is cut short", …
	Newer  bool   // written by a newer version
}

func (e *BackupError) Error() string {
	return fmt.Sprintf("backup %s at byte %d", e.Reason, e.Offset)
}

// ReadBackup verifies a backup. If the callback part is not nil, it is called with each part of the backup in order,
// and may keep the slice. The backup is known to be intact only when ReadBackup returns nil. Errors: *BackupError,
// ErrOldBackup, or an error from r or from the callback.
func ReadBackup(r io.Reader, part func([]byte) error) (Backup, error) {
	br := &backupReader{r: bufio.NewReaderSize(io.LimitReader(r, maxBackup), 64<<10), sum: sha256.New()}
	b, err := br.read(part)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = br.fault("is cut short")
	}
	return b, err
}

type backupReader struct {
	r      *bufio.Reader
	sum    hash.Hash
	offset int64 // offset of the current frame
	next   int64
}

func (r *backupReader) fault(reason string) error {
	return &BackupError{Offset: r.offset, Reason: reason}
}

// raw reads n bytes. The slice belongs to the caller.
func (r *backupReader) raw(n int) ([]byte, error) {
	b := make([]byte, n)
	if _, err := io.ReadFull(r.r, b); err != nil {
		return nil, err
	}
	r.sum.Write(b)
	r.next += int64(n)
	return b, nil
}

// frame reads one frame.
func (r *backupReader) frame() (kind byte, body []byte, err error) {
	r.offset = r.next
	head, err := r.raw(5)
	if err != nil {
		return 0, nil, err
	}
	n := binary.BigEndian.Uint32(head)
	if n > crdt.MaxPart {
		return 0, nil, r.fault("has an oversized frame")
	}
	body, err = r.raw(int(n))
	return head[4], body, err
}

func (r *backupReader) read(part func([]byte) error) (b Backup, err error) {
	magic, err := r.raw(len(backupMagic))
	if err != nil {
		return b, err
	}
	if string(magic) != backupMagic {
		return b, r.fault("does not start like a gatemesh backup")
	}
	if b, err = r.head(); err != nil {
		return b, err
	}
	for {
		sum := r.sum.Sum(nil)
		kind, body, err := r.frame()
		switch {
		case err != nil:
			return b, err
		case kind == frameEnd:
			return b, r.end(body, b, sum)
		case kind != framePart:
			return b, r.fault("has a frame of an unknown kind")
		}
		p, err := crdt.DecodeCells(body)
		if err != nil {
			return b, r.fault("has a damaged part (" + err.Error() + ")")
		}
		b.count(p)
		if part == nil {
			continue
		}
		if err := part(body); err != nil {
			return b, err
		}
	}
}

func (r *backupReader) head() (Backup, error) {
	kind, body, err := r.frame()
	if err != nil {
		return Backup{}, err
	}
	var h wireBackupHead
	if kind != frameHead || decoder.Unmarshal(body, &h) != nil {
		return Backup{}, r.fault("has no header")
	}
	if h.Format > 0 && h.Format < backupFormat {
		return Backup{}, ErrOldBackup
	}
	if h.Format > backupFormat {
		return Backup{}, &BackupError{
			r.offset, fmt.Sprintf("has format %d, this version knows formats up to %d,", h.Format, backupFormat), true,
		}
	}
	if len(h.Cluster) != 16 || len(h.Version) > 255 {
		return Backup{}, r.fault("has a damaged header")
	}
	return Backup{Cluster: [16]byte(h.Cluster), Made: time.Unix(h.Made, 0).UTC(), Version: h.Version}, nil
}

// end checks the counts and the checksum, and that nothing follows.
func (r *backupReader) end(body []byte, b Backup, sum []byte) error {
	var e wireBackupEnd
	if decoder.Unmarshal(body, &e) != nil {
		return r.fault("has a damaged end")
	}
	if string(e.Sum) != string(sum) || e.Cells != b.Cells || e.Devices != b.Devices {
		return r.fault("was altered: its checksum does not match")
	}
	if _, err := r.r.ReadByte(); !errors.Is(err, io.EOF) {
		if err != nil {
			return err
		}
		return r.fault("has trailing data")
	}
	return nil
}

// Restore merges a backup into the store. The caller should first verify the backup with ReadBackup. Cells that the
// store's version vector already covers are ignored, so newer values stay, and deleted entities stay deleted even if
// their tombstones have been purged. Restore blocks until Run is running. If ctx is canceled, Restore stops between two
// parts and keeps what it has merged.
func (s *Store) Restore(ctx context.Context, r io.Reader) (Backup, error) {
	b, err := ReadBackup(r, func(data []byte) error {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		return s.RestorePart(data)
	})
	s.NotifyChanged()
	return b, err
}

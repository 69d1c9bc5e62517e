package migrate

import (
	"archive/zip"
	"bytes"
	"errors"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"filippo.io/age"

	"gatemesh/cluster"
	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/releasetest"
	"gatemesh/node/internal/membership/datadir"
)

// The labs in node/lab/earlier_*_test.go run gateways and clients on the converted data.

var quiet = slog.New(slog.DiscardHandler)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// unpack returns a copy of a data directory that a release has written.
func unpack(t testing.TB, commit, archive string) string {
	dir := t.TempDir()
	if err := releasetest.Unpack(filepath.Join(releasetest.Dir(commit), archive), dir); err != nil {
		t.Fatal(err)
	}
	return dir
}

// openedBackups has the results of backupOf by commit, because the key's derivation takes half a second.
var openedBackups sync.Map

func backupOf(commit string) []byte {
	open, _ := openedBackups.LoadOrStore(commit, sync.OnceValue(func() []byte { return openBackup(commit) }))
	return slices.Clone(open.(func() []byte)())
}

func openBackup(commit string) []byte {
	sealed := must(os.ReadFile(filepath.Join(releasetest.Dir(commit), "backup.age")))
	passphrase := must(age.NewScryptIdentity("a sentence is a good one"))
	return must(io.ReadAll(must(age.Decrypt(bytes.NewReader(sealed), passphrase))))
}

// A format's number may rise only together with a folder of the new format. The folders of the former ones then need a step.
func TestNewestFolderHasCurrentFormats(t *testing.T) {
	newest := releasetest.Commits[len(releasetest.Commits)-1]
	dir := unpack(t, newest, "a.zip")
	const later = 1 // the data formats after the first that the folder's cluster requires
	if _, version, err := readState(dir); version != datadir.StateVersion+later {
		t.Errorf("state.json of %s has the version %d (%v), want %d", newest, version, err, datadir.StateVersion+later)
	}
	if err := withStore(cluster.Config{Dir: filepath.Join(dir, datadir.StoreDir), Log: quiet}, func(*cluster.Store) error { return nil }); err != nil {
		t.Errorf("open the store of %s without a conversion: %v", newest, err)
	}
	if format := cluster.BackupFormatOf(bytes.NewReader(backupOf(newest))); format != cluster.BackupFormat+later {
		t.Errorf("the backup of %s has the format %d, want %d", newest, format, cluster.BackupFormat+later)
	}
}

// Gateways convert without talking to each other, and must arrive at the same epochs.
func TestDataDir(t *testing.T) {
	for _, commit := range releasetest.Commits {
		t.Run(commit, func(t *testing.T) {
			t.Parallel()
			var chains [][]byte
			for _, name := range []string{"a", "b"} {
				dir := unpack(t, commit, name+".zip")
				for range 2 { // as after a crash just before the end
					if err := DataDir(Config{Dir: dir, Log: quiet}); err != nil {
						t.Fatalf("DataDir of %s: %v", name, err)
					}
				}
				if _, err := datadir.ReadState(dir); err != nil {
					t.Errorf("ReadState of %s: %v", name, err)
				}
				err := withStore(cluster.Config{Dir: filepath.Join(dir, datadir.StoreDir), Log: quiet}, func(s *cluster.Store) error {
					chains = append(chains, s.Epochs().Chain.Encode())
					if !slices.ContainsFunc(s.Devices(), func(d *model.DeviceRecord) bool { return d.Name == "only-at-"+name }) {
						t.Errorf("%s lacks the device only-at-%[1]s", name)
					}
					return nil
				})
				if err != nil {
					t.Fatalf("read the store of %s: %v", name, err)
				}
			}
			if !bytes.Equal(chains[0], chains[1]) || chains[0] == nil {
				t.Errorf("the gateways have the epochs %x and %x, want the same", chains[0], chains[1])
			}
		})
	}
}

// The new store has a hash of its own, which must not vouch for damaged data.
func TestDamagedStoreIsKept(t *testing.T) {
	dir := unpack(t, "a02a82e9", "a.zip")
	tables := must(filepath.Glob(filepath.Join(dir, datadir.StoreDir, "*.sst")))
	damaged := must(os.ReadFile(tables[0]))
	damaged[len(damaged)/4] ^= 1
	if err := os.WriteFile(tables[0], damaged, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := DataDir(Config{Dir: dir, Log: quiet}); !errors.As(err, new(*cluster.DamageError)) {
		t.Errorf("DataDir = %v, want a DamageError", err)
	}
	if _, err := datadir.ReadState(dir); !errors.Is(err, datadir.ErrOlderVersion) {
		t.Errorf("ReadState = %v, want ErrOlderVersion", err)
	}
	if now, err := os.ReadFile(tables[0]); !bytes.Equal(now, damaged) {
		t.Errorf("the damaged table has changed: %v", err)
	}
}

func TestBackup(t *testing.T) {
	for _, commit := range releasetest.Commits {
		t.Run(commit, func(t *testing.T) {
			t.Parallel()
			old := backupOf(commit)
			want := must(cluster.ReadBackupFrames(bytes.NewReader(old), func(byte, []byte) error { return nil }))
			converted, err := Backup(bytes.NewReader(old), quiet)
			if err != nil {
				t.Fatalf("Backup: %v", err)
			}
			got, err := cluster.ReadBackup(converted, nil)
			if err != nil {
				t.Fatalf("ReadBackup of the converted backup: %v", err)
			}
			want.Cells = got.Cells // a step may add or drop cells
			if got != want {
				t.Errorf("ReadBackup of the converted backup = %+v, want %+v", got, want)
			}

			// The new checksum must not vouch for altered data.
			old[len(old)/2] ^= 1
			if converted, err = Backup(bytes.NewReader(old), quiet); err == nil {
				_, err = cluster.ReadBackup(converted, nil)
			}
			if !errors.As(err, new(*cluster.BackupError)) {
				t.Errorf("converting and reading an altered backup = %v, want a BackupError", err)
			}
		})
	}
}

func TestDroppedWriteIsLogged(t *testing.T) {
	var log bytes.Buffer
	r := must(newReplica(4, slog.New(slog.NewTextHandler(&log, nil))))
	writer := crdt.ReplicaID{1}
	r.Heads[writer] = crdt.Head{Seq: 5}
	dropped := func(field string, seq uint64) cell {
		return cell{Field: "dropped/" + field, Value: encode([]any{[]byte(crdt.RefOf("device", []byte{7})), field, writer, seq, 0})}
	}
	r.Entities[crdt.RefOf("epoch", []byte{1})] = &entity{Cells: []cell{dropped("enabled", 6), dropped("tags", 5)}}
	if err := r.convert(); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(log.String(), "kind=device id=07 field=enabled") {
		t.Errorf("the log is %q, want the dropped write", &log)
	}
	if strings.Contains(log.String(), "tags") {
		t.Errorf("the log is %q, want no write that has arrived", &log)
	}
}

func FuzzPart(f *testing.F) {
	for _, commit := range releasetest.Commits[:len(steps)] {
		old := backupOf(commit)
		format := cluster.BackupFormatOf(bytes.NewReader(old))
		must(cluster.ReadBackupFrames(bytes.NewReader(old), func(_ byte, body []byte) error {
			f.Add(format, body)
			return nil
		}))
	}
	f.Fuzz(func(t *testing.T, format uint64, part []byte) {
		r, err := newReplica(format, quiet)
		if err != nil || r.readPart(part) != nil || r.convert() != nil {
			return
		}
		if r.format != firstListFormat {
			t.Errorf("the converted replica has the format %d, want %d", r.format, firstListFormat)
		}
	})
}

// A file is converted once, so that a repeated conversion changes nothing.
func FuzzHistory(f *testing.F) {
	archive := must(zip.OpenReader(filepath.Join(releasetest.Dir("166a9dcc"), "a.zip")))
	defer archive.Close()
	for _, name := range must(fs.Glob(archive, datadir.HistoryDir+"/*")) {
		f.Add(must(fs.ReadFile(archive, name)))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, convert := range []func([]byte) ([]byte, bool){seriesNumbers{}.convertDayFile, seriesNumbers{}.convertJournal} {
			once, ok := convert(slices.Clone(b))
			if !ok {
				continue
			}
			if twice, ok := convert(once); ok && !bytes.Equal(once, twice) {
				t.Errorf("converting %x gives %x, and then %x", b, once, twice)
			}
		}
	})
}

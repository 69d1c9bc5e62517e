package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"encoding/hex"
	"io/fs"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"github.com/google/go-tpm/tpm2"
	"github.com/google/go-tpm/tpm2/transport"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/client/control"
)

// idOf returns the ID of an identity, after it has checked the signature of the digest {1}.
func idOf(t *testing.T, i *control.Identity, err error) string {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	digest := [32]byte{1}
	id := i.ID()
	if key, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), i.PublicKey); err != nil || !ecdsa.VerifyASN1(key, digest[:], i.Signature) {
		t.Fatalf("the signature is invalid: %v", err)
	}
	return hex.EncodeToString(id[:8])
}

// files takes pairs of a path and its content.
func files(pairs ...string) fstest.MapFS {
	root := fstest.MapFS{}
	for i := 0; i < len(pairs); i += 2 {
		root[pairs[i]] = &fstest.MapFile{Data: []byte(pairs[i+1] + "\n")}
	}
	return root
}

func adapter(name, mac, uevent string) fstest.MapFS {
	dir := "sys/class/net/" + name
	root := files(dir+"/address", mac, dir+"/addr_assign_type", "0", dir+"/uevent", uevent)
	root["sys/bus/pci"] = &fstest.MapFile{Mode: fs.ModeDir}
	root[dir+"/device/subsystem"] = &fstest.MapFile{Mode: fs.ModeSymlink, Data: []byte("../../../../bus/pci")}
	return root
}

func TestIdentifierPrefersWhatIsStable(t *testing.T) {
	const uuid = "sys/class/dmi/id/product_uuid"
	root := fstest.MapFS{}
	for i, step := range []struct { // each step adds files to those before
		add  fstest.MapFS
		want string
	}{
		{files("etc/machine-id", "uninitialized"), ""},
		{files("etc/machine-id", "id"), "machine-id id"},
		{adapter("wlan0", "02:01", "DEVTYPE=wlan"), "mac 02:01"},
		{adapter("eth1", "02:02", ""), "mac 02:02"},
		{adapter("eth0", "02:03", ""), "mac 02:02"},
		{files("sys/firmware/devicetree/base/serial-number", "0000000000000000\x00"), "mac 02:02"},
		{files("sys/firmware/devicetree/base/serial-number", "10000000a1\x00"), "devicetree 10000000a1"},
		{files(uuid, "03000200-0400-0500-0006-000700080009"), "devicetree 10000000a1"},
		{files(uuid, "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF"), "devicetree 10000000a1"},
		{files(uuid, "4C4C-01", "sys/class/dmi/id/board_serial", "B7"), "smbios 4c4c-01 B7"},
	} {
		maps.Copy(root, step.add)
		if got, err := identifier(root); err != nil || strings.ReplaceAll(got, "\x00", " ") != step.want {
			t.Errorf("step %d: identifier = %q, %v; want %q", i, got, err, step.want)
		}
	}
	if _, err := (Machine{withoutRoot{root}}).Sign(t.Context(), [8]byte{}, [32]byte{}); err == nil {
		t.Error("an unreadable identifier is passed over")
	}
}

// withoutRoot is a file system as an ordinary user sees it.
type withoutRoot struct{ fs.FS }

func (w withoutRoot) Open(name string) (fs.File, error) {
	if strings.Contains(name, "/dmi/") {
		return nil, fs.ErrPermission
	}
	return w.FS.Open(name)
}

// The derivation must never change.
func TestMachineIdentity(t *testing.T) {
	for _, c := range []struct {
		id      string
		cluster byte
		want    string
	}{{"a", 1, "a00b16727bce18f4"}, {"b", 1, "79e35156cb73b15c"}, {"a", 2, "fa259025b13eac83"}} {
		i, err := Machine{files("etc/machine-id", c.id)}.Sign(t.Context(), [8]byte{c.cluster}, [32]byte{1})
		if got := idOf(t, i, err); got != c.want {
			t.Errorf("%s in cluster %d is %s, want %s", c.id, c.cluster, got, c.want)
		}
	}
}

// startTPM starts swtpm on a state directory. The function cuts its power.
func startTPM(t *testing.T, dir string) (TPM, func()) {
	testenv.NeedPrograms(t, "swtpm")
	socket := filepath.Join(dir, "s")
	_ = os.Remove(socket)
	swtpm := exec.Command("swtpm", "socket", "--tpm2", "--tpmstate", "dir="+dir, "--server", "type=unixio,path="+socket, "--flags", "not-need-init,startup-clear")
	if err := swtpm.Start(); err != nil {
		t.Fatal(err)
	}
	cut := func() {
		_ = swtpm.Process.Kill()
		_ = swtpm.Wait()
	}
	t.Cleanup(cut)
	for range 1000 {
		if conn, err := net.Dial("unix", socket); err == nil {
			conn.Close()
			break
		}
		time.Sleep(10 * time.Millisecond)
	}
	return TPM(socket), cut
}

func TestTPM(t *testing.T) {
	dir := t.TempDir()
	tpm, cut := startTPM(t, dir)
	id := func(cluster byte) string {
		i, err := tpm.Sign(t.Context(), [8]byte{cluster}, [32]byte{1})
		return idOf(t, i, err)
	}
	first := id(1)
	for range 4 { // more keys than fit into the TPM
		if id(2) == first {
			t.Error("two clusters get the same identity")
		}
	}
	for range 4 { // more power cuts than the TPM allows for a key with a password
		cut()
		tpm, cut = startTPM(t, dir)
		if got := id(1); got != first {
			t.Fatalf("after a power cut the identity is %s, want %s as before", got, first)
		}
	}

	// A TPM that cannot be used gives an error that says why.
	conn, err := tpm.open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	_, err = tpm2.HierarchyChangeAuth{AuthHandle: tpm2.TPMRHOwner, NewAuth: tpm2.TPM2BAuth{Buffer: []byte("owner")}}.Execute(transport.FromReadWriter(conn))
	conn.Close()
	if err != nil {
		t.Fatal(err)
	}
	fails := func(tpm TPM, want string) {
		if _, err := tpm.Sign(t.Context(), [8]byte{1}, [32]byte{1}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Sign with %s = %v, want an error with %q", tpm, err, want)
		}
	}
	fails(tpm, "has a password")
	cut()
	fails(tpm, "does not answer")
	fails(tpm+"x", "no such file")
	fails(TPM(dir), "neither a device nor a socket")

	tpm, _ = startTPM(t, t.TempDir())
	if id(1) == first {
		t.Error("two TPMs have the same identity")
	}
}

// booting is a root directory in which the TPM's device appears at a certain time.
type booting struct {
	files  fstest.MapFS
	driver time.Time
}

func (b booting) Open(name string) (fs.File, error) {
	if !time.Now().Before(b.driver) {
		b.files["dev/tpmrm0"] = new(fstest.MapFile)
	}
	return b.files.Open(name)
}

func TestLateTPMDriver(t *testing.T) {
	for _, c := range []struct {
		name   string
		listed bool          // the firmware lists a TPM
		driver time.Duration // when the device appears
		wait   time.Duration
		want   bool
	}{
		{name: "present at once", want: true},
		{name: "late, and not listed", driver: time.Second},
		{name: "late, and listed", listed: true, driver: time.Second, wait: time.Second, want: true},
		{name: "listed, but no driver", listed: true, driver: time.Hour, wait: driverWait},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			root := booting{fstest.MapFS{}, start.Add(c.driver)}
			if c.listed {
				root.files["sys/firmware/acpi/tables/TPM2"] = new(fstest.MapFile)
			}
			if found := HasDefaultTPM(root); found != c.want || time.Since(start) != c.wait {
				t.Errorf("%s: HasDefaultTPM = %v after %v, want %v after %v", c.name, found, time.Since(start), c.want, c.wait)
			}
		})
	}
}

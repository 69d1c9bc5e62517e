package private

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/windows"
	"golang.zx2c4.com/wireguard/ipc/namedpipe"
)

const otherUser = "S-1-5-21-1-2-3-1234"

func TestAccessListAdmitsNobodyElse(t *testing.T) {
	descriptor, err := securityDescriptor()
	if err != nil {
		t.Fatal(err)
	}
	const administrators = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)"
	want := 3
	if windows.GetCurrentProcessToken().IsElevated() {
		want = 2
	}
	if text := descriptor.String(); !strings.Contains(text, administrators) || strings.Count(text, "(A;") != want {
		t.Errorf("securityDescriptor() = %s, want a protected list with %d entries", text, want)
	}
}

// MakeDir restricts an existing directory that is open to everybody, but only while that directory is empty.
func TestMakeDirWithAnOpenDirectory(t *testing.T) {
	open, err := windows.SecurityDescriptorFromString("D:P(A;OICI;FA;;;WD)")
	if err != nil {
		t.Fatal(err)
	}
	everybody, _, _ := open.DACL() // it has one
	for _, empty := range []bool{true, false} {
		dir := t.TempDir()
		fill := func() {
			if err := os.WriteFile(filepath.Join(dir, "file"), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := windows.SetNamedSecurityInfo(dir, windows.SE_FILE_OBJECT, windows.DACL_SECURITY_INFORMATION, nil, nil, everybody, nil); err != nil {
			t.Fatal(err)
		}
		if empty {
			if err := MakeDir(dir); err != nil {
				t.Fatal(err)
			}
		}
		fill()
		if err := MakeDir(dir); (err == nil) != empty {
			t.Errorf("empty at the first call: %t; MakeDir = %v, want success only if it was empty", empty, err)
		}
	}
}

func TestDialRefusesPipeOfAnotherUser(t *testing.T) {
	descriptor, err := windows.SecurityDescriptorFromString("O:" + otherUser + "D:(A;;FA;;;WD)")
	if err != nil {
		t.Fatal(err)
	}
	id := strings.Repeat("A", 26)
	l, err := (&namedpipe.ListenConfig{SecurityDescriptor: descriptor}).Listen(pipePrefix + id)
	if err != nil {
		t.Skip("this process cannot give a pipe to another user:", err) // under Wine it can
	}
	defer l.Close()
	go l.Accept()
	path := filepath.Join(t.TempDir(), "s")
	for content, want := range map[string]string{id: "belongs to another user", "no pipe": "does not name a pipe"} {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Dial(t.Context(), path); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Dial with %q in the file = %v, want an error with %q", content, err, want)
		}
	}
}

package access

import (
	"context"
	"strings"
	"testing"
	"time"
)

func TestPassword(t *testing.T) {
	ctx := t.Context()
	text, err := HashPassword(ctx, "korrekt pferd")
	if err != nil || !strings.HasPrefix(text, "$argon2id$v=19$m=19456,t=10,p=4$") || strings.Contains(text, "pferd") {
		t.Fatalf("%q, %v", text, err)
	}
	v, ok := parseVerifier(text)
	if !ok {
		t.Fatalf("%q is not read", text)
	}
	for password, want := range map[string]bool{"korrekt pferd": true, "korrekt Pferd": false, "": false} {
		if is, err := v.matches(ctx, password); is != want || err != nil {
			t.Errorf("%q: %v, %v", password, is, err)
		}
	}
	other := verifier{time: 1, memory: 64, threads: 1, salt: v.salt}
	other.hash, _ = other.derive(ctx, "korrekt pferd")
	if is, err := CheckPassword(ctx, other.String(), "korrekt pferd"); !is || err != nil {
		t.Errorf("a hash with other parameters: %v, %v", is, err)
	}
	// Nobody has a password, and says so in the time of others.
	if is, err := dummyVerifier().matches(ctx, ""); is || err != nil {
		t.Errorf("nobody: %v, %v", is, err)
	}
	if v.time != dummyVerifier().time || v.memory != dummyVerifier().memory || v.threads != dummyVerifier().threads {
		t.Errorf("%+v costs other than %+v", v, dummyVerifier())
	}
	for _, s := range []string{
		"", "x", strings.Replace(text, "m=19456", "m=99999999", 1), strings.Replace(text, "t=10", "t=999", 1),
		strings.Replace(text, "p=4", "p=0", 1),
		strings.Replace(text, "argon2id", "argon2i", 1), text + "a", text + "$",
	} {
		if _, ok := parseVerifier(s); ok {
			t.Errorf("%q is taken", s)
		}
	}
}

// No more than two passwords are hashed at once; the others wait, and go when nobody waits for them any more.
func TestHashesAtOnce(t *testing.T) {
	for range cap(hashSlots) {
		hashSlots <- struct{}{}
	}
	defer func() {
		for range cap(hashSlots) {
			<-hashSlots
		}
	}()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	if _, err := CheckPassword(ctx, "", "x"); err == nil {
		t.Error("one more was hashed")
	}
}

func FuzzParseVerifier(f *testing.F) {
	f.Add("$argon2id$v=19$m=65536,t=3,p=4$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA")
	f.Add("$argon2id$v=19$m=8,t=1,p=1$$")
	f.Fuzz(func(t *testing.T, s string) {
		if v, ok := parseVerifier(s); ok && (v.String() != s || v.memory > maxArgonMemory || v.time > maxArgonTime ||
			v.threads == 0) {
			t.Fatalf("%q: %+v", s, v)
		}
	})
}

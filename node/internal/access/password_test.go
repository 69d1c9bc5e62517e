package access

import (
	"context"
	"reflect"
	"strings"
	"testing"
	"time"
)

// A password is stored as an Argon2id hash, which only that password matches.
func TestPassword(t *testing.T) {
	ctx := t.Context()
	text, err := HashPassword(ctx, password)
	must(t, err)
	if want := "$argon2id$v=19$m=19456,t=10,p=4$"; !strings.HasPrefix(text, want) {
		t.Fatalf("HashPassword = %q, want the prefix %q", text, want)
	}
	if strings.Contains(text, "pferd") {
		t.Fatalf("HashPassword = %q, which contains a word of the password", text)
	}
	v, ok := parseVerifier(text)
	if !ok {
		t.Fatalf("parseVerifier refuses %q", text)
	}
	for guess, want := range map[string]bool{password: true, "korrekt Pferd": false, "": false} {
		if got, err := v.matches(ctx, guess); got != want || err != nil {
			t.Errorf("matches(%q) = %v, %v; want %v", guess, got, err, want)
		}
	}

	// A hash is checked with its own parameters.
	other := verifier{time: 1, memory: 64, threads: 1, salt: v.salt}
	other.hash, _ = other.derive(ctx, password)
	if got, err := CheckPassword(ctx, other.String(), password); !got || err != nil {
		t.Errorf("CheckPassword of a hash with other parameters = %v, %v; want true", got, err)
	}

	// The check for an unknown user fails, and takes as long as any other check.
	dummy := dummyVerifier()
	if got, err := dummy.matches(ctx, ""); got || err != nil {
		t.Errorf("the dummy verifier matches the empty password: %v, %v; want false", got, err)
	}
	costOf := func(v verifier) verifier { return verifier{time: v.time, memory: v.memory, threads: v.threads} }
	if got, want := costOf(dummy), costOf(v); !reflect.DeepEqual(got, want) {
		t.Errorf("the dummy verifier has the parameters %v, want %v", got, want)
	}

	for name, s := range map[string]string{
		"empty":             "",
		"no hash":           "x",
		"too much memory":   strings.Replace(text, "m=19456", "m=99999999", 1),
		"too many passes":   strings.Replace(text, "t=10", "t=999", 1),
		"no thread":         strings.Replace(text, "p=4", "p=0", 1),
		"another algorithm": strings.Replace(text, "argon2id", "argon2i", 1),
		"a longer hash":     text + "a",
		"a further field":   text + "$",
	} {
		if _, ok := parseVerifier(s); ok {
			t.Errorf("%s: parseVerifier accepts %q", name, s)
		}
	}
}

// No more than two passwords are hashed at once. A further check waits until its context ends.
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
		t.Error("CheckPassword succeeds although all slots are taken")
	}
}

func FuzzParseVerifier(f *testing.F) {
	f.Add("$argon2id$v=19$m=65536,t=3,p=4$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA")
	f.Add("$argon2id$v=19$m=8,t=1,p=1$$")
	f.Fuzz(func(t *testing.T, s string) {
		v, ok := parseVerifier(s)
		if !ok {
			return
		}
		if v.String() != s {
			t.Errorf("parseVerifier(%q) = %q, want the same text", s, v)
		}
		if v.memory > maxArgonMemory || v.time > maxArgonTime {
			t.Errorf("parseVerifier accepts %q, which is too expensive", s)
		}
		if v.threads == 0 {
			t.Errorf("parseVerifier accepts %q, which has no thread", s)
		}
	})
}

package agefile

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"gatemesh/internal/memory"
)

// A work factor above the maximum is refused at once. It must not take the memory budget, for which logins would then wait.
func TestExcessiveWorkFactorNeedsNoMemory(t *testing.T) {
	to, _ := age.NewScryptRecipient("passphrase")
	to.SetWorkFactor(10)
	var file bytes.Buffer
	w, err := age.Encrypt(&file, to)
	if err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	excessive := bytes.NewReader(bytes.Replace(file.Bytes(), []byte(" 10\n"), []byte(" 19\n"), 1))
	id, _ := age.NewScryptIdentity("passphrase")
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := memory.Run(ctx, 4<<20, func() error { // holds a part of the budget, as a login does
			_, err := Decrypt(ctx, excessive, excessive.Size(), []age.Identity{id}, AgeWorkFactor)
			return err
		})
		if !errors.Is(err, ErrTooMuchWork) {
			t.Errorf("Decrypt with the work factor 19 = %v, want ErrTooMuchWork", err)
		}
	})
}

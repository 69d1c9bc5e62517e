package service

import (
	"bytes"
	"context"
	"errors"
	"io"
	"runtime/debug"

	"filippo.io/age"

	"gatemesh/node/api"
	"gatemesh/node/api/agefile"
)

var errNoPassphrase = api.Errorf(api.Invalid, "a backup contains all secrets of the cluster, so it needs a passphrase", "the passphrase is empty")

// EncryptedBackup implements [api.EncryptedBackup].
func (s *Service) EncryptedBackup(ctx context.Context, p api.Passphrase, w io.Writer) error {
	to, err := agefile.PassphraseRecipient(p.Passphrase)
	if err != nil {
		return errNoPassphrase
	}
	var encrypted io.WriteCloser
	if err := s.withScrypt(ctx, func() (err error) { encrypted, err = age.Encrypt(w, to); return err }); err != nil {
		return err
	}
	if err := s.Backup(ctx, encrypted); err != nil {
		return err // without the final chunk, the file cannot pass as complete
	}
	return encrypted.Close()
}

// RestoreEncrypted implements [api.RestoreEncrypted].
func (s *Service) RestoreEncrypted(ctx context.Context, q api.EncryptedRestore) (api.Restored, error) {
	r := s.running.Load()
	id, err := age.NewScryptIdentity(q.Passphrase)
	if err != nil {
		return api.Restored{}, errNoPassphrase
	}
	id.SetMaxWorkFactor(agefile.WorkFactor)
	var plain *io.SectionReader
	err = s.withScrypt(ctx, func() (err error) {
		plain, err = agefile.Decrypt(bytes.NewReader(q.File), int64(len(q.File)), []age.Identity{id})
		return decryptError(err)
	})
	if err != nil {
		return api.Restored{}, err
	}
	b, err := readOwnBackup(plain, r.Cluster)
	if err != nil {
		return api.Restored{}, err
	}
	if !q.DryRun {
		return s.mergeBackup(ctx, b, plain)
	}
	out, devices := Summary(b), s.store.CountDevices()
	out.Before, out.After = devices, devices
	return out, nil
}

// withScrypt serializes calls of f and returns their memory to the OS immediately, because gateways run on small machines.
func (s *Service) withScrypt(ctx context.Context, f func() error) error {
	select {
	case s.scrypt <- struct{}{}:
		defer func() { debug.FreeOSMemory(); <-s.scrypt }()
		return f()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// decryptError converts an error from [agefile.Decrypt] to an API error for the user who uploaded the file.
func decryptError(err error) error {
	switch {
	case errors.Is(err, agefile.ErrForRecipients):
		return api.Errorf(api.Invalid, "restore it with `gatemesh restore --identity-file PATH FILE`", "the file %v", err)
	case errors.Is(err, agefile.ErrTooMuchWork):
		return api.Errorf(api.Invalid, "restore it with `gatemesh restore FILE`", "the file %v", err)
	case errors.Is(err, agefile.ErrMalformed): // age's error quotes the file, which may hold a secret
		return api.Errorf(api.Invalid, "choose a file that `gatemesh backup` or this page has made", "the file is not a backup, or it is damaged")
	}
	return backupError(err)
}

// Package atomicfile writes files that only their owner may read, so that a crash leaves no partial file and loses no
// completed write.
package atomicfile

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sync/errgroup"
)

// Write atomically replaces the file at path with b: a crash leaves either the old or the new content. Only the owner
// may read the file.
func Write(path string, b []byte) error { return place(path, content(b), os.Rename) }

// Replace is like Write, but the content comes from the write callback. If the callback fails, the file at path is
// unchanged.
func Replace(path string, write func(io.Writer) error) error {
	return place(path, func(f *os.File) error {
		w := bufio.NewWriterSize(f, 64<<10)
		if err := write(w); err != nil {
			return err
		}
		return w.Flush()
	}, os.Rename)
}

// Update is like Write, but under sudo a file of the user who has run sudo stays that user's.
func Update(path string, b []byte) error {
	return place(path, func(f *os.File) error {
		keepOwner(f, path)
		return content(b)(f)
	}, os.Rename)
}

// Create is like Write, but fails with [fs.ErrExist] if the file exists.
func Create(path string, b []byte) error { return place(path, content(b), os.Link) }

// RemoveLeftovers deletes the temporary files that a crash left while path was written. No other process may be writing
// path.
func RemoveLeftovers(path string) {
	// a malformed pattern matches nothing
	left, _ := filepath.Glob(filepath.Join(filepath.Dir(path), tempPattern(path)))
	for _, f := range left {
		_ = os.Remove(f) // harmless if the file stays
	}
}

func tempPattern(path string) string { return "." + filepath.Base(path) + "-*" }

func content(b []byte) func(*os.File) error {
	return func(f *os.File) error {
		_, err := f.Write(b)
		return err
	}
}

// place durably writes a temporary file next to path, and then puts the file at path by calling move, which is
// os.Rename or os.Link.
func place(path string, write func(*os.File) error, move func(from, to string) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), tempPattern(path))
	if err != nil {
		return fmt.Errorf("write file: %w", err)
	}
	defer os.Remove(f.Name())
	if err = write(f); err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := move(f.Name(), path); err != nil {
		return fmt.Errorf("write file: %w", err)
	}
	return SyncDir(filepath.Dir(path))
}

// File is a file for CreateAll to create.
type File struct {
	Name    string
	Content []byte
}

// CreateAll durably creates files in dir. It also creates dir if necessary. Only the owner may read the files.
// CreateAll fails if a file already exists. After any error it removes the files that it has created.
func CreateAll(ctx context.Context, dir string, files []File) (err error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	var made []string
	defer func() {
		for i := 0; err != nil && i < len(made); i++ {
			_ = os.Remove(made[i]) // report the original error
		}
	}()
	for _, file := range files {
		f, err := os.OpenFile(filepath.Join(dir, file.Name), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
		if err != nil {
			return err
		}
		made = append(made, f.Name())
		_, err = f.Write(file.Content)
		if err := errors.Join(err, f.Close(), context.Cause(ctx)); err != nil {
			return err
		}
	}
	return syncFiles(dir, made)
}

// syncFiles makes new files in dir durable.
func syncFiles(dir string, paths []string) error {
	if len(paths) > 256 {
		flushVolume(dir)
	}
	var g errgroup.Group
	g.SetLimit(64) // concurrent syncs share one disk flush
	for _, path := range paths {
		g.Go(func() error {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			if err != nil {
				return err
			}
			return errors.Join(f.Sync(), f.Close())
		})
	}
	return errors.Join(g.Wait(), SyncDir(dir))
}

// Remove deletes a file durably, if it is there.
func Remove(path string) error {
	err := os.Remove(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

package datadir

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

// WriteFile atomically replaces the file at path with b: a crash leaves either the old or the new content. Only the owner may
// read the file.
func WriteFile(path string, b []byte) error { return place(path, content(b), os.Rename) }

// ReplaceFile is like WriteFile, but the content comes from the write callback. If the callback fails, the file at path is
// unchanged.
func ReplaceFile(path string, write func(io.Writer) error) error {
	return place(path, write, os.Rename)
}

func content(b []byte) func(io.Writer) error {
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}
}

// place durably writes a temporary file next to path, and then puts the file at path by calling move, which is os.Rename or
// os.Link.
func place(path string, write func(io.Writer) error, move func(from, to string) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+"-*")
	if err != nil {
		return fmt.Errorf("write file: %w", err)
	}
	defer os.Remove(f.Name())
	w := bufio.NewWriterSize(f, 64<<10)
	if err = write(w); err == nil {
		err = w.Flush()
	}
	if err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := move(f.Name(), path); err != nil {
		return fmt.Errorf("write file: %w", err)
	}
	return syncDir(filepath.Dir(path))
}

// File is a file for CreateFiles to create.
type File struct {
	Name    string
	Content []byte
}

// CreateFiles durably creates files in dir. It also creates dir if necessary. Only the owner may read the files. CreateFiles
// fails if a file already exists. After any error it removes the files that it has created.
func CreateFiles(ctx context.Context, dir string, files []File) (err error) {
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
	return errors.Join(g.Wait(), syncDir(dir))
}

// maxFile is the size limit of readSmall, in bytes.
const maxFile = 64 << 10

var errTooLarge = fmt.Errorf("file is larger than %d bytes", maxFile)

// readSmall reads a file of at most maxFile bytes. ok is false if the file does not exist.
func readSmall(path string) (b []byte, ok bool, err error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, err
	}
	defer f.Close()
	b, err = io.ReadAll(io.LimitReader(f, maxFile+1))
	if err == nil && len(b) > maxFile {
		err = errTooLarge
	}
	return b, true, err
}

// remove deletes a file durably, if it is there.
func remove(path string) error {
	err := os.Remove(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return syncDir(filepath.Dir(path))
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

//go:build linux

// Command admin measures what the administration of a large, varied fleet costs, as root on Linux.
//
//	just admin -scale 10                                   # all rows
//	just admin -scale 10 -last PROGRAM -rows 'rule|idle'   # some rows, beside an earlier build
//
// The gateways run in network namespaces that end with the command. A row's CPU time is that of the first gateway, of its
// child processes and of the command, until the gateways are quiet again. So other load disturbs it little. A row that
// takes under two seconds is the median of three runs.
//
// The first rows fill the cluster. The data directories are saved after each of them, so a later run begins where an
// earlier one has ended, and two programs begin with the same data. The program of -last fills, because the newer one can
// read its data. Hashing the passwords of 2,000 users takes some minutes, once for all seeds.
package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
)

var (
	program = flag.String("program", "gatemesh", "the `program` to measure")
	last    = flag.String("last", "", "an earlier `program` to compare with")
	scale   = flag.Int("scale", 1, "size of the fleet, in units of 2,000 devices")
	seed    = flag.Uint64("seed", 1, "chooses the tags, owners, groups and rules")
	only    = flag.String("rows", "", "a regular `expression` for the names of the rows")
	dir     = flag.String("dir", "/var/tmp/gatemesh-admin", "the `directory` that keeps filled clusters")
	perf    = flag.String("perf", "", "a `directory` for a profile of each gateway in each row, by perf record")
)

func main() {
	log.SetFlags(0)
	flag.Parse()
	if err := run(); err != nil {
		log.Fatal("admin: ", err)
	}
}

func run() error {
	if os.Getpid() != 1 {
		return enterNamespaces()
	}
	chosen, err := regexp.Compile(*only)
	if err != nil {
		return err
	}
	var programs []string
	for _, name := range slices.DeleteFunc([]string{*last, *program}, func(name string) bool { return name == "" }) {
		path, err := exec.LookPath(name)
		if err != nil {
			return err
		}
		programs = append(programs, absolute(path))
	}
	*dir, *perf = absolute(*dir), absolute(*perf)
	if err := setUpHost(); err != nil {
		return err
	}
	fmt.Printf("%-32s %-16s %8s %8s %8s %8s %6s %7s\n", "row", "program", "CPU s", "wall s", "command", "other gw", "MB", "ratio")
	return measureAll(programs, newFleet(*scale, *seed), chosen)
}

// enterNamespaces runs the command again as the first process of new namespaces, so that nothing outlives it.
func enterNamespaces() error {
	unshare, err1 := exec.LookPath("unshare")
	self, err2 := os.Executable()
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	args := []string{"unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", self}
	return syscall.Exec(unshare, append(args, os.Args[1:]...), []string{"PATH=" + os.Getenv("PATH")})
}

func absolute(path string) string {
	if path == "" {
		return ""
	}
	path, _ = filepath.Abs(path) // fails only without a working directory
	return path
}

// measureAll prints the chosen rows for each program.
func measureAll(programs []string, f *fleet, chosen *regexp.Regexp) error {
	earlier := map[string]cost{}
	measure := func(l *lab, r row) error {
		c, err := l.measure(r)
		if err != nil {
			return fmt.Errorf("%s of %s: %w", r.name, l.program, err)
		}
		ratio := ""
		if was, ok := earlier[r.name]; ok {
			ratio = fmt.Sprintf("%.3f", c.cpu/was.cpu)
		}
		earlier[r.name] = c
		fmt.Printf("%-32s %-16s %8.3f %8.3f %8.3f %8.3f %6d %7s\n",
			r.name, filepath.Base(l.program), c.cpu, c.wall, c.command, c.other, c.megabytes, ratio)
		return nil
	}
	isChosen := func(r row) bool { return chosen.MatchString(r.name) }
	fill, rest := f.fillingRows(), slices.DeleteFunc(f.rows(), func(r row) bool { return !isChosen(r) })
	from := ""
	for i, r := range fill {
		if len(rest) == 0 && !slices.ContainsFunc(fill[i:], isChosen) {
			return nil
		}
		saved := fmt.Sprintf("%s/scale-%d-seed-%d-%s", *dir, *scale, *seed, r.name)
		if i == 0 {
			saved = fmt.Sprintf("%s/scale-%d-%s", *dir, *scale, r.name)
		}
		for _, p := range programs {
			_, err := os.Stat(saved)
			isSaved := err == nil
			if isSaved && (i == 0 || !isChosen(r)) {
				break
			}
			if err := inLab(p, from, func(l *lab) error { return measure(l, r) }); err != nil {
				return err
			}
			if !isSaved {
				if err := os.Rename(workDir(), saved); err != nil {
					return err
				}
			}
		}
		from = saved
	}
	if len(rest) == 0 {
		return nil
	}
	var failed error
	for _, p := range programs {
		err := inLab(p, from, func(l *lab) error {
			for _, r := range rest {
				failed = errors.Join(failed, measure(l, r))
			}
			return nil
		})
		if err != nil {
			return errors.Join(failed, err)
		}
	}
	return failed
}

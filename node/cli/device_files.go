package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/api/wgquick"
)

// checkFiles resolves a selection, and has the gateway check that each device can get a new configuration file. It
// returns the devices and the paths of their files in dir.
func checkFiles(
	c *cli.Context, s *rpc.Client, check api.FileCheck, dir string,
) (a api.Affected, paths []string, err error) {
	if a, err = api.CheckFiles.Call(c.Context, s, "", check); err != nil {
		return a, nil, err
	}
	seen := map[string]bool{}
	for _, d := range a.Devices {
		// Names are replicated without validation, and two gateways can give the same name to different devices.
		if name := d.Name + ".conf"; name != filepath.Base(name) || seen[name] {
			return a, nil, fault.Hintf("rename the device "+d.ID, "%q cannot be used as the name of a file", d.Name)
		}
		seen[d.Name+".conf"], paths = true, append(paths, filepath.Join(dir, d.Name+".conf"))
	}
	return a, paths, nil
}

// checkNewFiles returns an error if one of the paths in dir exists, or differs from another file only in case. On
// Windows and macOS, also in a copy of the directory, one of the two would replace the other and its private key.
func checkNewFiles(dir string, paths []string) error {
	taken := map[string]string{}
	entries, _ := os.ReadDir(dir) // if the directory is unusable, writing the files reports it
	for _, entry := range entries {
		taken[strings.ToLower(entry.Name())] = filepath.Join(dir, entry.Name())
	}
	for _, path := range paths {
		name := strings.ToLower(filepath.Base(path))
		if other, ok := taken[name]; other == path {
			return fmt.Errorf("%s exists", path)
		} else if ok {
			return fmt.Errorf("%s and %s differ only in case, so they need different directories", other, path)
		}
		taken[name] = path
	}
	return nil
}

// stoppedAt returns the error of a command that has failed at the device with index i, after it had changed the devices
// before it.
func stoppedAt(a api.Affected, i int, err error) error {
	return fmt.Errorf("stopped at %s, after %d of %d devices in the order of their names: %w",
		a.Devices[i].Name, i, len(a.Devices), err)
}

// renewFiles rewrites NAME.conf in the directory of --update for each selected device. It reads and checks all files
// first.
func renewFiles(c *cli.Context, sel api.DeviceSelection, options api.FileOptions) error {
	dir := c.String("update")
	if info, err := os.Stat(dir); err != nil || !info.IsDir() || c.IsSet("from") || c.Bool("qr") {
		return usagef("for several devices give --update with the directory that has their files NAME.conf, and neither --from nor --qr")
	}
	return ask(c, func(s *rpc.Client) error {
		a, paths, err := checkFiles(c, s, api.FileCheck{DeviceSelection: sel, File: options}, dir)
		if err != nil {
			return err
		}
		old := make([]wgquick.File, len(paths))
		for i, path := range paths {
			if old[i], err = readDeviceFile(c, path); err == nil {
				err = checkFileIsOf(c, s, a.Devices[i].ID, old[i])
			}
			if err != nil {
				return fmt.Errorf("%s: %w", a.Devices[i].Name, err)
			}
		}
		a.DryRun = c.Bool("dry-run")
		s.OnStored = nil
		for i := 0; i < len(paths) && !a.DryRun; i++ {
			file := old[i]
			e, err := api.RenewDeviceFile.Call(c.Context, s, a.Devices[i].ID, withOldFile(options, file))
			if err == nil {
				warnOfDroppedRoutes(c, file, e)
				err = replaceFile(c, paths[i], wgquick.Text(e, file))
			}
			if err != nil {
				return stoppedAt(a, i, err)
			}
		}
		return printAffected(c, renewVerb, a)
	})
}

// rekeyDevices gives each selected device a new key, and writes its configuration to NAME.conf in the directory of
// --out.
func rekeyDevices(c *cli.Context, sel api.DeviceSelection, options api.FileOptions) error {
	dir := c.String("out")
	if dir == "" || c.IsSet("public-key") || c.Bool("qr") {
		return usagef("for several devices give --out with a directory for their new files, and neither --public-key nor --qr")
	}
	return ask(c, func(s *rpc.Client) error {
		a, paths, err := checkFiles(c, s, api.FileCheck{DeviceSelection: sel, File: options, Rekey: true}, dir)
		if err != nil {
			return err
		}
		if err := checkNewFiles(dir, paths); err != nil {
			return fault.Hintf("nothing was changed; use --out to choose another directory", "%w", err)
		}
		a.DryRun = c.Bool("dry-run")
		if a.DryRun {
			return printAffected(c, rekeyVerb, a)
		}
		if err := confirmAffected(c, "Rekey", a, "The current files stop working at once."); err != nil {
			return err
		}
		s.OnStored = nil
		for i, d := range a.Devices {
			if err := rekeyInto(c, s, d, options, paths[i]); err != nil {
				return stoppedAt(a, i, err)
			}
		}
		return printAffected(c, rekeyVerb, a)
	})
}

var renewVerb, rekeyVerb = verb{"renew the files of", "Renewed the files of"}, verb{"rekey", "Rekeyed"}

// rekeyInto gives a device a new key, and writes its configuration to a new file. It creates the file first, so that
// the device keeps its key if the directory is not writable.
func rekeyInto(c *cli.Context, s *rpc.Client, d api.AffectedDevice, options api.FileOptions, path string) error {
	file, public, err := newKey()
	if err != nil {
		return err
	}
	empty := []atomicfile.File{{Name: filepath.Base(path)}}
	if err := atomicfile.CreateAll(c.Context, filepath.Dir(path), empty); err != nil {
		return err
	}
	e, err := api.RekeyDevice.Call(c.Context, s, d.ID, api.NewKey{
		PublicKey:      public,
		File:           options,
		NoPresharedKey: c.Bool(noPresharedFlag.Name),
	})
	if err == nil {
		err = atomicfile.Write(path, []byte(wgquick.Text(e, file)))
	}
	if err != nil {
		_ = os.Remove(path) // it is empty
		return fault.Hintf("rekey "+d.Name+
			" again, because its key may have been replaced, and then the remaining devices", "%w", err)
	}
	return nil
}

// checkFile is the dry run of `device file` and `device rekey` for a single device.
func checkFile(c *cli.Context, s *rpc.Client, v verb, check api.FileCheck) error {
	a, err := api.CheckFiles.Call(c.Context, s, "", check)
	if err != nil {
		return err
	}
	return printAffected(c, v, a)
}

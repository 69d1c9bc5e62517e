package client

import (
	"io/fs"
	"reflect"
	"strconv"
	"testing"
	"testing/fstest"
)

// Only a built-in adapter with a permanent address identifies the machine.
func TestReadMachine(t *testing.T) {
	root := fstest.MapFS{"etc/machine-id": {Data: []byte("id\n")}}
	const permanent, setByProgram = "0", "3" // values of addr_assign_type
	for name, adapter := range map[string]struct{ bus, assignType string }{
		"eth0":  {"pci", permanent},
		"dock0": {"usb", permanent},
		"wlan0": {"pci", setByProgram},
		"veth0": {"", permanent},
	} {
		dir := "sys/class/net/" + name
		root[dir+"/address"] = &fstest.MapFile{Data: []byte(name + "\n")}
		root[dir+"/addr_assign_type"] = &fstest.MapFile{Data: []byte(adapter.assignType + "\n")}
		if adapter.bus != "" {
			root["sys/bus/"+adapter.bus] = &fstest.MapFile{Mode: fs.ModeDir}
			root[dir+"/device/subsystem"] = &fstest.MapFile{Mode: fs.ModeSymlink, Data: []byte("../../../../bus/" + adapter.bus)}
		}
	}
	want := Machine{MACs: []string{hashIdentifier("eth0")}, ID: hashIdentifier("id")}
	if got := readMachine(root); !reflect.DeepEqual(got, want) {
		t.Errorf("readMachine = %+v, want %+v", got, want)
	}
}

func TestMachineDiffers(t *testing.T) {
	saved := Machine{UUID: "u", MACs: []string{"a", "b"}, ID: "i"}
	for name, c := range map[string]struct {
		now  Machine
		want bool
	}{
		"the same":                {saved, false},
		"one adapter replaced":    {Machine{"u", []string{"b", "c"}, "i"}, false},
		"without root":            {Machine{"", []string{"a"}, "i"}, false},
		"a transient machine-id":  {Machine{"u", []string{"a", "b"}, "j"}, false},
		"nothing can be read":     {Machine{}, false},
		"another UUID":            {Machine{"v", []string{"a", "b"}, "i"}, true},
		"boards that share UUIDs": {Machine{"u", []string{"c"}, "i"}, true},
		"only a machine-id":       {Machine{ID: "j"}, true},
	} {
		t.Run(name, func(t *testing.T) {
			if got := saved.differs(c.now); got != c.want {
				t.Errorf("%+v.differs(%+v) = %v, want %v", saved, c.now, got, c.want)
			}
		})
	}
	if got := saved.updated(Machine{}); !reflect.DeepEqual(got, saved) {
		t.Errorf("updated with no readable value = %+v, want %+v", got, saved)
	}
	if saved.updated(Machine{MACs: []string{"a"}}).differs(Machine{MACs: []string{"b"}}) {
		t.Error("an adapter that was absent at one start was forgotten")
	}
	for i := range 2 * maxMACs {
		saved = saved.updated(Machine{MACs: []string{"a", strconv.Itoa(i)}})
	}
	if len(saved.MACs) != maxMACs || saved.differs(Machine{MACs: []string{"a"}}) {
		t.Errorf("after many adapters the MACs are %v, want %d with the lasting adapter a", saved.MACs, maxMACs)
	}
}

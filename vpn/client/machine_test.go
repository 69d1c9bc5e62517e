package client

import (
	"io/fs"
	"reflect"
	"strconv"
	"testing"
	"testing/fstest"
)

func TestReadMachine(t *testing.T) {
	root := fstest.MapFS{"etc/machine-id": {Data: []byte("id\n")}}
	for name, adapter := range map[string][2]string{"eth0": {"pci", "0"}, "dock0": {"usb", "0"}, "wlan0": {"pci", "3"}, "veth0": {"", "0"}} {
		dir := "sys/class/net/" + name
		root[dir+"/address"], root[dir+"/addr_assign_type"] = &fstest.MapFile{Data: []byte(name + "\n")}, &fstest.MapFile{Data: []byte(adapter[1] + "\n")}
		if adapter[0] != "" {
			root["sys/bus/"+adapter[0]] = &fstest.MapFile{Mode: fs.ModeDir}
			root[dir+"/device/subsystem"] = &fstest.MapFile{Mode: fs.ModeSymlink, Data: []byte("../../../../bus/" + adapter[0])}
		}
	}
	if got, want := readMachine(root), (Machine{MACs: []string{hashIdentifier("eth0")}, ID: hashIdentifier("id")}); !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, want %+v", got, want)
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
		if got := saved.differs(c.now); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
	if got := saved.updated(Machine{}); !reflect.DeepEqual(got, saved) {
		t.Errorf("unreadable values were forgotten: %+v", got)
	}
	if saved.updated(Machine{MACs: []string{"a"}}).differs(Machine{MACs: []string{"b"}}) {
		t.Error("an adapter that was absent at one start was forgotten")
	}
	for i := range 2 * maxMACs {
		saved = saved.updated(Machine{MACs: []string{"a", strconv.Itoa(i)}})
	}
	if len(saved.MACs) != maxMACs || saved.differs(Machine{MACs: []string{"a"}}) {
		t.Errorf("after many adapters: %v", saved.MACs)
	}
}

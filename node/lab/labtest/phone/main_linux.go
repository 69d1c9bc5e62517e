// Phone imitates the official WireGuard apps for Android and iOS: it is wireguard-go, except that a peer keeps the
// endpoint that it was created with.
//
//	phone -f INTERFACE
//
// SIGUSR1 does what the iOS app does at each change of network: every peer keeps its endpoint of that moment, and the
// socket is opened again. The sources are api-android.go of wireguard-android, and WireGuardAdapter.swift of
// wireguard-apple.
package main

import (
	"log"
	"os"
	"os/signal"
	"syscall"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/ipc"
	"golang.zx2c4.com/wireguard/tun"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: phone -f INTERFACE")
	}
	log.Fatal(run(os.Args[2]))
}

func run(name string) error {
	changes := make(chan os.Signal, 1)
	signal.Notify(changes, syscall.SIGUSR1)
	link, err := tun.CreateTUN(name, device.DefaultMTU)
	if err != nil {
		return err
	}
	d := device.NewDevice(link, conn.NewStdNetBind(), device.NewLogger(device.LogLevelError, ""))
	d.DisableSomeRoamingForBrokenMobileSemantics()
	go func() {
		for range changes {
			d.DisableSomeRoamingForBrokenMobileSemantics()
			if err := d.BindUpdate(); err != nil {
				log.Fatal(err)
			}
			d.SendKeepalivesToPeersWithCurrentKeypair()
		}
	}()
	socket, err := ipc.UAPIOpen(name)
	if err != nil {
		return err
	}
	control, err := ipc.UAPIListen(name, socket)
	if err != nil {
		return err
	}
	go func() {
		<-d.Wait() // the interface was deleted, as by wg-quick
		_ = control.Close()
	}()
	for {
		c, err := control.Accept()
		if err != nil {
			return err
		}
		go d.IpcHandle(c)
	}
}

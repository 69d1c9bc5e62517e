package offload

import (
	"errors"
	"fmt"
	"slices"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/packet"
)

// The programs are written in cilium/ebpf's assembler, so that building needs no C compiler. They assume a
// little-endian machine.

// gate is the entry of an arriving tuple in the gate's map. Run writes the lease, and the gate program writes the rest.
type gate struct {
	until time.Duration // end of the lease; 0: none
	// source address and type from the Ethernet header of the first frame; 0: no frame has arrived
	sender   uint64
	card     uint32
	size     uint32 // of the largest IP packet
	class    class
	outer    uint16 // 1: only WireGuard's transport messages are diverted
	mixed    uint16 // 1: a frame has come from another sender
	diverted uint16 // 1: a packet has been diverted
}

// sighting is the witness's record of the last packet with a tuple that the kernel has let through.
type sighting struct {
	at             time.Duration // 0: none
	sizeAt         time.Duration // when a packet of that size was last seen
	in, out        uint32        // interfaces; 0 is the host's own socket
	size           uint32        // of the largest IP packet of the last sizeMemory
	mark, priority uint32
	mixed          uint32  // 1: the packets have left by several interfaces, as when a rule mirrors them
	start          [4]byte // of the IP header
	class          class
	ethernet       [ethernetHeader]byte
	_              [4]byte
}

// sizeMemory is how long a sighting keeps its size without another packet that large. It is longer than a lease, so
// that a flow with packets of many sizes need not show each size again for each lease.
const sizeMemory = 50 * time.Second

// programs holds the eBPF programs and their maps.
type programs struct {
	gates         kernelMap[gate]
	sightings     kernelMap[sighting]
	gate          *ebpf.Program // at the ingress of each card
	witness       *ebpf.Program // at the egress of each card and of the TUN interface
	socketWitness *ebpf.Program // the filter of each UDP socket
}

var (
	errNoBPF     = errors.New("the process lacks CAP_BPF, or may not use the system call bpf")
	errOldKernel = errors.New("the kernel is older than 6.6, or lacks eBPF or tcx")
)

// loadPrograms loads the programs and checks that they can be attached. The gate gives the mark to the packets that it
// diverts.
func loadPrograms(mark uint32) (*programs, error) {
	p := new(programs)
	err := p.load(mark)
	switch {
	case err == nil:
		return p, nil
	case errors.Is(err, unix.EPERM):
		err = errNoBPF
	case errors.Is(err, ebpf.ErrNotSupported), errors.Is(err, unix.ENOSYS):
		err = errOldKernel
	default:
		err = fmt.Errorf("load an eBPF program: %w", err)
	}
	return nil, errors.Join(err, p.Close())
}

// probeTCX checks that a program can be attached. An older kernel would refuse the real programs with an error that
// hides its age.
func probeTCX() error {
	const (
		loopback = 1  // the interface's index
		next     = -1 // TCX_NEXT
	)
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, next), asm.Return()},
	})
	if err != nil {
		return err
	}
	defer program.Close()
	trial, err := link.AttachTCX(link.TCXOptions{Interface: loopback, Program: program, Attach: ebpf.AttachTCXEgress})
	if err != nil {
		return err
	}
	return trial.Close()
}

func (p *programs) load(mark uint32) (err error) {
	if err := probeTCX(); err != nil {
		return err
	}
	if p.gates, err = newKernelMap[gate]("gatemesh_gates", maxFlows); err != nil {
		return err
	}
	if p.sightings, err = newKernelMap[sighting]("gatemesh_seen", 2*maxFlows); err != nil {
		return err
	}
	load := func(name string, kind ebpf.ProgramType, code asm.Instructions) (program *ebpf.Program) {
		if err == nil {
			program, err = ebpf.NewProgram(&ebpf.ProgramSpec{Name: name, Type: kind, Instructions: code})
		}
		return program
	}
	p.gate = load("gatemesh_gate", ebpf.SchedCLS, gateProgram(p.gates.FD(), mark))
	p.witness = load("gatemesh_egress", ebpf.SchedCLS, witnessProgram(p.sightings.FD(), false))
	p.socketWitness = load("gatemesh_socket", ebpf.SocketFilter, witnessProgram(p.sightings.FD(), true))
	return err
}

func (p *programs) Close() error {
	return errors.Join(p.gate.Close(), p.witness.Close(), p.socketWitness.Close(), p.gates.Close(), p.sightings.Close())
}

// kernelMap is an eBPF hash map from tuples to values of type V.
type kernelMap[V any] struct{ *ebpf.Map }

func newKernelMap[V any](name string, size uint32) (kernelMap[V], error) {
	m, err := ebpf.NewMap(&ebpf.MapSpec{
		Name:       name,
		Type:       ebpf.Hash,
		Flags:      unix.BPF_F_NO_PREALLOC,
		MaxEntries: size,
		KeySize:    uint32(unsafe.Sizeof(tuple{})),
		ValueSize:  uint32(unsafe.Sizeof(*new(V))),
	})
	return kernelMap[V]{m}, err
}

// get returns the zero value if the entry cannot be read.
func (m kernelMap[V]) get(t tuple) (v V) {
	_ = m.Lookup(unsafe.Pointer(&t), unsafe.Pointer(&v))
	return v
}

func (m kernelMap[V]) put(t tuple, v V, flags ebpf.MapUpdateFlags) error {
	return m.Update(unsafe.Pointer(&t), unsafe.Pointer(&v), flags)
}

func (m kernelMap[V]) remove(t tuple) { _ = m.Delete(unsafe.Pointer(&t)) } // fails only if there is no such entry

// Offsets in struct __sk_buff and struct bpf_sock (linux/bpf.h).
const (
	skbLength    = 0
	skbType      = 4
	skbMark      = 8
	skbProtocol  = 16
	skbHasVLAN   = 20
	skbPriority  = 32
	skbInput     = 36
	skbInterface = 40
	skbSocket    = 168
	skbGSO       = 176

	socketFamily = 4
)

// The stack of the programs. The IP header is placed so that the transport header has the same position for both IP
// versions.
const (
	stackTransport = -16
	stackIPv4      = stackTransport - packet.IPv4Header
	stackIPv6      = stackTransport - packet.IPv6Header
	stackTuple     = stackIPv6 - int16(unsafe.Sizeof(tuple{}))
	stackStart     = stackTuple - 8 // the first four bytes of the IP header
	stackSender    = stackStart - 8

	stackSrc      = stackTuple + int16(unsafe.Offsetof(tuple{}.src))
	stackDst      = stackTuple + int16(unsafe.Offsetof(tuple{}.dst))
	stackPorts    = stackTuple + int16(unsafe.Offsetof(tuple{}.ports))
	stackProtocol = stackTuple + int16(unsafe.Offsetof(tuple{}.protocol))
	stackVersion  = stackTuple + int16(unsafe.Offsetof(tuple{}.version))
)

// The registers that survive calls.
const (
	regPacket = asm.R6 // the struct __sk_buff
	regSize   = asm.R7 // length of the IP packet; if the kernel has merged packets, of the largest of them
	regClass  = asm.R8
	regLength = asm.R9 // length according to the IP header
	regEntry  = asm.R9 // after lookUp: the map's entry
)

// tcpPrefix is how many bytes of the transport header the programs need: up to TCP's flags.
const tcpPrefix = 14

// gateProgram diverts an arriving packet that has a lease. It marks the packet and gives it the type PACKET_OTHERHOST.
// The card's other programs, tc filters and netdev chains still see the packet. The IP stack then drops it, and a ring
// takes it by its mark.
func gateProgram(gates int, mark uint32) asm.Instructions {
	var g gate
	return slices.Concat(
		asm.Instructions{
			asm.Mov.Reg(regPacket, asm.R1),
			asm.LoadMem(asm.R2, regPacket, skbType, asm.Word),
			asm.JNE.Imm(asm.R2, unix.PACKET_HOST, "end"),
		},
		parseInKernel(func(to int16, n int32) asm.Instructions { return loadFrame(to, ethernetHeader, n) }),
		asm.Instructions{
			asm.LoadMem(asm.R2, regPacket, skbLength, asm.Word),
			asm.Add.Imm(regLength, ethernetHeader),
			asm.JGT.Reg(regLength, asm.R2, "end"),
		},
		lookUp(gates),
		loadFrame(stackSender, 6, 8),
		asm.Instructions{
			asm.LoadMem(asm.R2, asm.RFP, stackSender, asm.DWord),
			loadField(asm.R3, unsafe.Offsetof(g.sender), asm.DWord),
			asm.JEq.Reg(asm.R2, asm.R3, "same sender"),
			asm.JEq.Imm(asm.R3, 0, "first sender"),
			asm.Mov.Imm(asm.R2, 1),
			storeField(unsafe.Offsetof(g.mixed), asm.R2, asm.Half),
			asm.Ja.Label("end"),
			storeField(unsafe.Offsetof(g.sender), asm.R2, asm.DWord).WithSymbol("first sender"),
			asm.Ja.Label("end"),

			loadField(asm.R2, unsafe.Offsetof(g.card), asm.Word).WithSymbol("same sender"),
			asm.LoadMem(asm.R3, regPacket, skbInterface, asm.Word),
			asm.JNE.Reg(asm.R2, asm.R3, "end"),
			loadField(asm.R2, unsafe.Offsetof(g.class), asm.Half),
			asm.JNE.Reg(regClass, asm.R2, "end"),
			loadField(asm.R2, unsafe.Offsetof(g.size), asm.Word),
			asm.JGT.Reg(regSize, asm.R2, "end"),
			asm.LoadMem(asm.R2, regPacket, skbMark, asm.Word),
			asm.JNE.Imm(asm.R2, 0, "end"),
			loadField(asm.R2, unsafe.Offsetof(g.outer), asm.Half),
			asm.JEq.Imm(asm.R2, 0, "check the time"),
			asm.LoadMem(asm.R2, asm.RFP, stackTransport+packet.UDPHeader, asm.Word),
			asm.JNE.Imm(asm.R2, transportMessage, "end"),
			asm.FnKtimeGetCoarseNs.Call().WithSymbol("check the time"),
			loadField(asm.R2, unsafe.Offsetof(g.until), asm.DWord),
			asm.JGE.Reg(asm.R0, asm.R2, "end"),

			asm.Mov.Imm(asm.R2, 1),
			storeField(unsafe.Offsetof(g.diverted), asm.R2, asm.Half),
			asm.Mov.Imm(asm.R2, int32(mark)),
			asm.StoreMem(regPacket, skbMark, asm.R2, asm.Word),
			asm.Mov.Reg(asm.R1, regPacket),
			asm.Mov.Imm(asm.R2, unix.PACKET_OTHERHOST),
			asm.FnSkbChangeType.Call(),
		},
		end(),
	)
}

// witnessProgram records a packet that has passed the host's rules, if the map has an entry for the packet's tuple. It
// changes no packet. It ignores the packets of packet sockets, so that offloaded packets cannot renew their own lease.
func witnessProgram(sightings int, atSocket bool) asm.Instructions {
	var s sighting
	output := asm.LoadMem(asm.R2, regPacket, skbInterface, asm.Word)
	if atSocket {
		output = asm.Mov.Imm(asm.R2, 0)
	}
	return slices.Concat(
		asm.Instructions{
			asm.Mov.Reg(regPacket, asm.R1),
			asm.LoadMem(asm.R2, regPacket, skbSocket, asm.DWord),
			asm.JEq.Imm(asm.R2, 0, "parse"),
			asm.LoadMem(asm.R2, asm.R2, socketFamily, asm.Word),
			asm.JEq.Imm(asm.R2, unix.AF_PACKET, "end"),
		},
		parseInKernel(func(to int16, n int32) asm.Instructions {
			return loadLayer(asm.RFP, to, unix.BPF_HDR_START_NET, n)
		}),
		lookUp(sightings),
		asm.Instructions{
			output,
			loadField(asm.R3, unsafe.Offsetof(s.at), asm.DWord),
			asm.JEq.Imm(asm.R3, 0, "record"),
			loadField(asm.R3, unsafe.Offsetof(s.out), asm.Word),
			asm.JEq.Reg(asm.R2, asm.R3, "record"),
			asm.Mov.Imm(asm.R3, 1),
			storeField(unsafe.Offsetof(s.mixed), asm.R3, asm.Word),
			storeField(unsafe.Offsetof(s.out), asm.R2, asm.Word).WithSymbol("record"),
			storeField(unsafe.Offsetof(s.class), regClass, asm.Half),
			asm.LoadMem(asm.R2, asm.RFP, stackStart, asm.Word),
			storeField(unsafe.Offsetof(s.start), asm.R2, asm.Word),
			asm.LoadMem(asm.R2, regPacket, skbInput, asm.Word),
			storeField(unsafe.Offsetof(s.in), asm.R2, asm.Word),
			asm.LoadMem(asm.R2, regPacket, skbMark, asm.Word),
			storeField(unsafe.Offsetof(s.mark), asm.R2, asm.Word),
			asm.LoadMem(asm.R2, regPacket, skbPriority, asm.Word),
			storeField(unsafe.Offsetof(s.priority), asm.R2, asm.Word),
		},
		loadLayer(regEntry, int16(unsafe.Offsetof(s.ethernet)), unix.BPF_HDR_START_MAC, ethernetHeader),
		asm.Instructions{
			asm.FnKtimeGetNs.Call(),
			loadField(asm.R2, unsafe.Offsetof(s.size), asm.Word),
			asm.JGE.Reg(regSize, asm.R2, "new size"),
			loadField(asm.R2, unsafe.Offsetof(s.sizeAt), asm.DWord),
			asm.LoadImm(asm.R3, int64(sizeMemory), asm.DWord),
			asm.Add.Reg(asm.R2, asm.R3),
			asm.JLT.Reg(asm.R0, asm.R2, "recorded"),
			storeField(unsafe.Offsetof(s.size), regSize, asm.Word).WithSymbol("new size"),
			storeField(unsafe.Offsetof(s.sizeAt), asm.R0, asm.DWord),
			storeField(unsafe.Offsetof(s.at), asm.R0, asm.DWord).WithSymbol("recorded"),
		},
		end(),
	)
}

// parseInKernel is header.parse as eBPF. It sets the tuple on the stack, regSize, regClass and regLength, or jumps to
// "end". load returns the code that copies the first n bytes of the IP packet to the stack.
func parseInKernel(load loadFunc) asm.Instructions {
	code := asm.Instructions{
		asm.LoadMem(asm.R2, regPacket, skbHasVLAN, asm.Word).WithSymbol("parse"),
		asm.JNE.Imm(asm.R2, 0, "end"), // the packet belongs to a VLAN's interface, which has its own programs
		asm.Mov.Imm(asm.R2, 0),
	}
	for at := stackSender; at < 0; at += 8 {
		code = append(code, asm.StoreMem(asm.RFP, at, asm.R2, asm.DWord))
	}
	return slices.Concat(
		code,
		asm.Instructions{
			asm.LoadMem(asm.R2, regPacket, skbProtocol, asm.Word),
			asm.HostTo(asm.BE, asm.R2, asm.Half),
			asm.JEq.Imm(asm.R2, unix.ETH_P_IPV6, "IPv6"),
			asm.JNE.Imm(asm.R2, unix.ETH_P_IP, "end"),
		},
		loadHeaders(load, stackIPv4, packet.IPv4Header),
		parseIPv4(),
		asm.Instructions{asm.Ja.Label("transport"), asm.Mov.Imm(asm.R0, 0).WithSymbol("IPv6")},
		loadHeaders(load, stackIPv6, packet.IPv6Header),
		parseIPv6(),
		parseTransport(),
	)
}

// parseIPv4 sets regSize to the length of the IP header, as parseIPv6 does.
func parseIPv4() asm.Instructions {
	return slices.Concat(
		asm.Instructions{
			asm.LoadMem(asm.R2, asm.RFP, stackIPv4, asm.Byte),
			asm.JNE.Imm(asm.R2, 0x45, "end"),
			asm.LoadMem(asm.R2, asm.RFP, stackIPv4+6, asm.Half),
			asm.HostTo(asm.BE, asm.R2, asm.Half),
			asm.JSet.Imm(asm.R2, 0x3fff, "end"), // a fragment
			asm.LoadMem(regClass, asm.RFP, stackIPv4+1, asm.Byte),
			asm.And.Imm(regClass, dscpBits),
			asm.LSh.Imm(regClass, 8),
			asm.LoadMem(asm.R2, asm.RFP, stackIPv4+8, asm.Byte),
			asm.Or.Reg(regClass, asm.R2),
			asm.LoadMem(regLength, asm.RFP, stackIPv4+2, asm.Half),
			asm.HostTo(asm.BE, regLength, asm.Half),
			asm.Mov.Imm(regSize, packet.IPv4Header),
			asm.StoreImm(asm.RFP, stackVersion, 4, asm.Half),
		},
		move(stackStart, stackIPv4, asm.Word), move(stackProtocol, stackIPv4+9, asm.Byte),
		move(stackSrc, stackIPv4+12, asm.Word), move(stackDst, stackIPv4+16, asm.Word),
	)
}

func parseIPv6() asm.Instructions {
	return slices.Concat(
		asm.Instructions{
			asm.LoadMem(regClass, asm.RFP, stackIPv6, asm.Half),
			asm.HostTo(asm.BE, regClass, asm.Half),
			asm.Mov.Reg(asm.R2, regClass),
			asm.RSh.Imm(asm.R2, 12),
			asm.JNE.Imm(asm.R2, 6, "end"),
			asm.LSh.Imm(regClass, 4),
			asm.And.Imm(regClass, dscpBits<<8),
			asm.LoadMem(asm.R2, asm.RFP, stackIPv6+7, asm.Byte),
			asm.Or.Reg(regClass, asm.R2),
			asm.LoadMem(regLength, asm.RFP, stackIPv6+4, asm.Half),
			asm.HostTo(asm.BE, regLength, asm.Half),
			asm.Add.Imm(regLength, packet.IPv6Header),
			asm.Mov.Imm(regSize, packet.IPv6Header),
			asm.StoreImm(asm.RFP, stackVersion, 6, asm.Half),
		},
		move(stackStart, stackIPv6, asm.Word), move(stackProtocol, stackIPv6+6, asm.Byte),
		move(stackSrc, stackIPv6+8, asm.DWord), move(stackSrc+8, stackIPv6+16, asm.DWord),
		move(stackDst, stackIPv6+24, asm.DWord), move(stackDst+8, stackIPv6+32, asm.DWord),
	)
}

// parseTransport ends parseInKernel. On entry, regSize is the length of the IP header.
func parseTransport() asm.Instructions {
	return append(asm.Instructions{
		asm.LoadMem(asm.R2, asm.RFP, stackProtocol, asm.Byte).WithSymbol("transport"),
		asm.JEq.Imm(asm.R2, packet.ProtocolTCP, "TCP"),
		asm.JNE.Imm(asm.R2, packet.ProtocolUDP, "end"),
		asm.LoadMem(asm.R2, asm.RFP, stackTransport+4, asm.Half),
		asm.HostTo(asm.BE, asm.R2, asm.Half),
		asm.Add.Reg(asm.R2, regSize),
		asm.JNE.Reg(asm.R2, regLength, "end"),
		asm.Mov.Imm(asm.R2, packet.UDPHeader),
		asm.JEq.Imm(regSize, packet.IPv4Header, "size"),
		asm.LoadMem(asm.R3, asm.RFP, stackTransport+6, asm.Half),
		asm.JEq.Imm(asm.R3, 0, "end"), // IPv6 without a checksum
		asm.Ja.Label("size"),

		asm.LoadMem(asm.R2, asm.RFP, stackTransport+13, asm.Byte).WithSymbol("TCP"),
		asm.And.Imm(asm.R2, tcpDecisive),
		asm.JNE.Imm(asm.R2, tcpACK, "end"),
		asm.LoadMem(asm.R2, asm.RFP, stackTransport+12, asm.Byte),
		asm.RSh.Imm(asm.R2, 4),
		asm.LSh.Imm(asm.R2, 2),
		asm.JLT.Imm(asm.R2, tcpHeader, "end"),

		asm.Add.Reg(regSize, asm.R2).WithSymbol("size"), // R2 is the length of the transport header
		asm.JGT.Reg(regSize, regLength, "end"),
		asm.LoadMem(asm.R2, regPacket, skbGSO, asm.Word),
		asm.JEq.Imm(asm.R2, 0, "single"),
		asm.Add.Reg(regSize, asm.R2),
		asm.JLE.Reg(regSize, regLength, "parsed"),
		asm.Mov.Reg(regSize, regLength).WithSymbol("single"),
		asm.Mov.Imm(asm.R0, 0).WithSymbol("parsed"),
	}, move(stackPorts, stackTransport, asm.Word)...)
}

// lookUp sets regEntry to a map's entry for the tuple on the stack, or jumps to "end".
func lookUp(mapFD int) asm.Instructions {
	return asm.Instructions{
		asm.LoadMapPtr(asm.R1, mapFD),
		asm.Mov.Reg(asm.R2, asm.RFP),
		asm.Add.Imm(asm.R2, int32(stackTuple)),
		asm.FnMapLookupElem.Call(),
		asm.JEq.Imm(asm.R0, 0, "end"),
		asm.Mov.Reg(regEntry, asm.R0),
	}
}

// loadFunc returns code that copies n bytes of a packet to the stack. If that fails, the bytes are zero and R0 is not.
type loadFunc func(to int16, n int32) asm.Instructions

// loadFrame is like a loadFunc, from an offset in the Ethernet frame.
func loadFrame(to int16, offset, n int32) asm.Instructions {
	return asm.Instructions{
		asm.Mov.Reg(asm.R1, regPacket),
		asm.Mov.Imm(asm.R2, offset),
		asm.Mov.Reg(asm.R3, asm.RFP),
		asm.Add.Imm(asm.R3, int32(to)),
		asm.Mov.Imm(asm.R4, n),
		asm.FnSkbLoadBytes.Call(),
	}
}

// loadHeaders copies an IP header of the given length and what follows it to the stack, or jumps to "end". Of a UDP
// datagram, only the header may be readable.
func loadHeaders(load loadFunc, to int16, ip int32) asm.Instructions {
	loaded := fmt.Sprint("loaded ", ip)
	return slices.Concat(
		load(to, ip+tcpPrefix),
		asm.Instructions{asm.JEq.Imm(asm.R0, 0, loaded)},
		load(to, ip+packet.UDPHeader),
		asm.Instructions{asm.JNE.Imm(asm.R0, 0, "end").WithSymbol(loaded)},
	)
}

// loadLayer is like a loadFunc, from the start of a layer's header to an offset from base. It reads only what the
// kernel has parsed.
func loadLayer(base asm.Register, to int16, layer, n int32) asm.Instructions {
	return asm.Instructions{
		asm.Mov.Reg(asm.R1, regPacket),
		asm.Mov.Imm(asm.R2, 0),
		asm.Mov.Reg(asm.R3, base),
		asm.Add.Imm(asm.R3, int32(to)),
		asm.Mov.Imm(asm.R4, n),
		asm.Mov.Imm(asm.R5, layer),
		asm.FnSkbLoadBytesRelative.Call(),
	}
}

// move copies a value within the stack.
func move(to, from int16, size asm.Size) asm.Instructions {
	return asm.Instructions{asm.LoadMem(asm.R2, asm.RFP, from, size), asm.StoreMem(asm.RFP, to, asm.R2, size)}
}

func loadField(to asm.Register, offset uintptr, size asm.Size) asm.Instruction {
	return asm.LoadMem(to, regEntry, int16(offset), size)
}

func storeField(offset uintptr, from asm.Register, size asm.Size) asm.Instruction {
	return asm.StoreMem(regEntry, int16(offset), from, size)
}

// end returns -1. That is TCX_NEXT at an interface, and keeps the whole packet at a socket.
func end() asm.Instructions {
	return asm.Instructions{asm.Mov.Imm(asm.R0, -1).WithSymbol("end"), asm.Return()}
}

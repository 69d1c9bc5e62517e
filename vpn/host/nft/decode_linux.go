package nft

import (
	"encoding/binary"
	"errors"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// Rules and sets are read here, and not by nftables.Conn (v0.3.0), because other programs write them too. Conn fails a
// whole chain for one expression that it cannot decode, such as `ct original`, and a whole set for a key type that it
// does not know. It also omits unknown expressions without a trace. The library still decodes the expressions that a
// trace evaluates.

type decoder = netlink.AttributeDecoder

// opaque stands for an expression that a trace cannot evaluate. It may match or not, and may overwrite any register.
type opaque struct{ expr.Any }

// element is an element of a set or map.
type element struct {
	key         []byte        // empty for the catch-all element
	intervalEnd bool          // the element is the exclusive end of an interval
	ranges      bool          // the key is the start of concatenated ranges
	verdict     *expr.Verdict // nil unless the set is a verdict map
}

// get requests the objects with a name in a table, and calls each for every attribute list of the reply. In all
// requests for rules, sets and elements, attribute 1 is the table, and attribute 2 the chain or set.
func get(
	conn *netlink.Conn, kind netlink.HeaderType, flags netlink.HeaderFlags, of objectName, each func(*decoder),
) error {
	const headerSize = 4 // struct nfgenmsg
	a := netlink.NewAttributeEncoder()
	a.String(unix.NFTA_RULE_TABLE, of.table)
	a.String(unix.NFTA_RULE_CHAIN, of.name)
	request, err := a.Encode()
	if err != nil {
		return err
	}
	replies, err := conn.Execute(netlink.Message{
		Header: netlink.Header{Type: unix.NFNL_SUBSYS_NFTABLES<<8 | kind, Flags: netlink.Request | flags},
		Data:   append([]byte{byte(of.family), unix.NFNETLINK_V0, 0, 0}, request...),
	})
	if err != nil {
		return err
	}
	for _, m := range replies {
		if len(m.Data) < headerSize {
			return errors.New("the kernel's reply is too short")
		}
		d, err := netlink.NewAttributeDecoder(m.Data[headerSize:])
		if err != nil {
			return err
		}
		d.ByteOrder = binary.BigEndian
		each(d)
		if err := d.Err(); err != nil {
			return err
		}
	}
	return nil
}

// eachNested calls visit for each attribute that is nested in the current attribute of d.
func eachNested(d *decoder, visit func(*decoder)) {
	d.Nested(func(inner *decoder) error {
		for inner.Next() {
			visit(inner)
		}
		return nil
	})
}

// readRules returns the rules of a chain, or none if the chain does not exist. The rules can be evaluated and deleted,
// but must never be written back, because their expressions are incomplete.
func readRules(conn *netlink.Conn, chain objectName) (rules []*nftables.Rule, err error) {
	table := &nftables.Table{Family: chain.family, Name: chain.table}
	err = get(conn, unix.NFT_MSG_GETRULE, netlink.Dump, chain, func(d *decoder) {
		r := &nftables.Rule{Table: table, Chain: &nftables.Chain{Name: chain.name}}
		for d.Next() {
			switch d.Type() {
			case unix.NFTA_RULE_HANDLE:
				r.Handle = d.Uint64()
			case unix.NFTA_RULE_USERDATA:
				r.UserData = d.Bytes()
			case unix.NFTA_RULE_EXPRESSIONS:
				eachNested(d, func(d *decoder) {
					if e := decodeExpression(chain.family, d); e != nil {
						r.Exprs = append(r.Exprs, e)
					}
				})
			}
		}
		rules = append(rules, r)
	})
	if err != nil {
		return nil, err
	}
	return rules, nil
}

// decodeExpression decodes the current attribute of d. It returns nil for a statement that has no effect on the
// verdict.
func decodeExpression(family nftables.TableFamily, d *decoder) expr.Any {
	var name string
	var data []byte
	eachNested(d, func(d *decoder) {
		switch d.Type() {
		case unix.NFTA_EXPR_NAME:
			name = d.String()
		case unix.NFTA_EXPR_DATA:
			data = d.Bytes()
		}
	})
	decode := func(e expr.Any) expr.Any {
		if expr.Unmarshal(byte(family), data, e) != nil {
			return opaque{}
		}
		return e
	}
	switch name {
	case "log", "last", "objref", "dup", "notrack":
		return nil
	case "reject":
		return new(expr.Reject)
	case "queue":
		return new(expr.Queue)
	case "immediate":
		e := decode(new(expr.Immediate))
		if load, ok := e.(*expr.Immediate); ok && load.Register == unix.NFT_REG_VERDICT {
			return decode(new(expr.Verdict))
		}
		return e
	case "bitwise":
		return decode(new(expr.Bitwise))
	case "cmp":
		return decode(new(expr.Cmp))
	case "counter":
		return decode(new(expr.Counter))
	case "ct":
		return decode(new(expr.Ct))
	case "lookup":
		return decode(new(expr.Lookup))
	case "match":
		return decode(new(expr.Match))
	case "meta":
		return decode(new(expr.Meta))
	case "payload":
		return decode(new(expr.Payload))
	case "target":
		return decode(new(expr.Target))
	}
	return opaque{}
}

// readSet returns a set or map, with its elements in the kernel's order.
func readSet(conn *netlink.Conn, name objectName) (s set, err error) {
	err = get(conn, unix.NFT_MSG_GETSET, 0, name, func(d *decoder) {
		for d.Next() {
			if d.Type() == unix.NFTA_SET_FLAGS {
				s.intervals = d.Uint32()&unix.NFT_SET_INTERVAL != 0
			}
		}
	})
	if err != nil {
		return set{}, err
	}
	err = get(conn, unix.NFT_MSG_GETSETELEM, netlink.Dump, name, func(d *decoder) {
		for d.Next() {
			if d.Type() == unix.NFTA_SET_ELEM_LIST_ELEMENTS {
				eachNested(d, func(d *decoder) { s.elements = append(s.elements, decodeElement(d)) })
			}
		}
	})
	if err != nil {
		return set{}, err
	}
	return s, nil
}

// decodeElement decodes the current attribute of d.
func decodeElement(d *decoder) (e element) {
	eachNested(d, func(d *decoder) {
		switch d.Type() {
		case unix.NFTA_SET_ELEM_KEY:
			eachNested(d, func(d *decoder) { e.key = d.Bytes() })
		case nftables.NFTA_SET_ELEM_KEY_END:
			e.ranges = true
		case unix.NFTA_SET_ELEM_FLAGS:
			e.intervalEnd = d.Uint32()&unix.NFT_SET_ELEM_INTERVAL_END != 0
		case unix.NFTA_SET_ELEM_DATA:
			eachNested(d, func(d *decoder) {
				if d.Type() == unix.NFTA_DATA_VERDICT {
					e.verdict = decodeVerdict(d)
				}
			})
		}
	})
	return e
}

// decodeVerdict decodes the current attribute of d.
func decodeVerdict(d *decoder) *expr.Verdict {
	v := new(expr.Verdict)
	eachNested(d, func(d *decoder) {
		switch d.Type() {
		case unix.NFTA_VERDICT_CODE:
			v.Kind = expr.VerdictKind(d.Int32())
		case unix.NFTA_VERDICT_CHAIN:
			v.Chain = d.String()
		}
	})
	return v
}

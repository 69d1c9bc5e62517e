package identity

import (
	"context"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/big"
	"net"
	"os"
	"time"

	"github.com/google/go-tpm/tpm2"
	"github.com/google/go-tpm/tpm2/transport"

	"gatemesh/vpn/client/control"
)

// DefaultTPM is the kernel's resource manager for the first TPM 2.0 of a Linux machine.
const DefaultTPM TPM = "/dev/tpmrm0"

// socketTimeout limits the use of a TPM behind a socket. The kernel limits each command to a TPM device.
const socketTimeout = 5 * time.Second

// TPM is an identity whose key is a primary key of a TPM 2.0. The value is the path of a device, or of the unix socket
// of a software TPM. The key is in the owner hierarchy, which must have no password. So clearing the TPM ends the
// identity. Nothing is stored in the TPM.
type TPM string

// driverWait is how long HasDefaultTPM waits for the driver of a TPM that the firmware lists.
const driverWait = 3 * time.Second

// HasDefaultTPM reports whether DefaultTPM exists below a root directory, and this process may open it. At boot the
// driver may still be loading, so HasDefaultTPM waits up to 3 s if the firmware lists a TPM 2.0 (TCG ACPI
// Specification, table TPM2).
func HasDefaultTPM(root fs.FS) bool {
	_, unlisted := fs.Stat(root, "sys/firmware/acpi/tables/TPM2")
	for start := time.Now(); ; time.Sleep(driverWait / 30) {
		file, err := root.Open(string(DefaultTPM[1:]))
		switch {
		case err == nil:
			_ = file.Close() // nothing was written
			return true
		case !errors.Is(err, fs.ErrNotExist):
			return !errors.Is(err, fs.ErrPermission)
		case unlisted != nil || time.Since(start) >= driverWait:
			return false
		}
	}
}

// Sign returns the TPM's identity for a cluster, with a signature of the digest. The text of an error is one line.
func (t TPM) Sign(ctx context.Context, cluster [8]byte, digest [32]byte) (*control.Identity, error) {
	identity, err := t.sign(ctx, cluster, digest)
	if errors.Is(err, tpm2.TPMRCBadAuth) || errors.Is(err, tpm2.TPMRCAuthFail) {
		err = errors.New("its owner hierarchy has a password")
	} else if _, broken := errors.AsType[*net.OpError](err); broken || errors.Is(err, io.EOF) {
		err = errors.New("it does not answer")
	}
	if err != nil {
		return nil, fmt.Errorf("cannot use the TPM at %s: %w; --tpm none does without it", t, err)
	}
	return identity, nil
}

func (t TPM) sign(ctx context.Context, cluster [8]byte, digest [32]byte) (*control.Identity, error) {
	file, err := t.open(ctx)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	tpm := transport.FromReadWriter(file)
	key, err := tpm2.CreatePrimary{PrimaryHandle: tpm2.TPMRHOwner, InPublic: tpm2.New2B(template(cluster))}.Execute(tpm)
	if err != nil {
		return nil, err
	}
	// Without a resource manager the key would outlive the connection, and only three keys fit.
	defer func() { _, _ = tpm2.FlushContext{FlushHandle: key.ObjectHandle}.Execute(tpm) }()
	signed, err := tpm2.Sign{
		KeyHandle:  tpm2.NamedHandle{Handle: key.ObjectHandle, Name: key.Name},
		Digest:     tpm2.TPM2BDigest{Buffer: digest[:]},
		Validation: tpm2.TPMTTKHashCheck{Tag: tpm2.TPMSTHashCheck},
	}.Execute(tpm)
	if err != nil {
		return nil, err
	}
	return identityOf(key.OutPublic, signed.Signature)
}

func (t TPM) open(ctx context.Context) (io.ReadWriteCloser, error) {
	switch info, err := os.Stat(string(t)); {
	case err != nil:
		return nil, errors.Unwrap(err) // the caller names the path
	case info.Mode()&fs.ModeDevice != 0:
		return os.OpenFile(string(t), os.O_RDWR, 0)
	case info.Mode()&fs.ModeSocket == 0:
		return nil, errors.New("it is neither a device nor a socket")
	}
	conn, err := (&net.Dialer{Timeout: socketTimeout}).DialContext(ctx, "unix", string(t))
	if err != nil {
		return nil, err
	}
	_ = conn.SetDeadline(time.Now().Add(socketTimeout)) // if conn is closed, the first command fails too
	return conn, nil
}

// template describes the key. A TPM derives a primary key from its seed and from every field of the template (TPM 2.0
// Library, part 1, "Primary Keys").
func template(cluster [8]byte) tpm2.TPMTPublic {
	return tpm2.TPMTPublic{
		Type: tpm2.TPMAlgECC, NameAlg: tpm2.TPMAlgSHA256,
		ObjectAttributes: tpm2.TPMAObject{
			FixedTPM: true, FixedParent: true, SensitiveDataOrigin: true, UserWithAuth: true, SignEncrypt: true,
			NoDA: true, // or each power cut would count as a wrong password, until the TPM locks itself
		},
		Parameters: tpm2.NewTPMUPublicParms(tpm2.TPMAlgECC, &tpm2.TPMSECCParms{
			CurveID: tpm2.TPMECCNistP256,
			Scheme: tpm2.TPMTECCScheme{
				Scheme:  tpm2.TPMAlgECDSA,
				Details: tpm2.NewTPMUAsymScheme(tpm2.TPMAlgECDSA, &tpm2.TPMSSigSchemeECDSA{HashAlg: tpm2.TPMAlgSHA256}),
			},
		}),
		Unique: tpm2.NewTPMUPublicID(tpm2.TPMAlgECC, &tpm2.TPMSECCPoint{
			X: tpm2.TPM2BECCParameter{Buffer: []byte("gatemesh identity v1")},
			Y: tpm2.TPM2BECCParameter{Buffer: cluster[:]},
		}),
	}
}

// identityOf converts a public key and a signature from the TPM's formats.
func identityOf(key tpm2.TPM2BPublic, signature tpm2.TPMTSignature) (*control.Identity, error) {
	public, err := key.Contents()
	if err != nil {
		return nil, err
	}
	point, err1 := public.Unique.ECC()
	raw, err2 := signature.Signature.ECDSA()
	const size = 32 // of a coordinate, in bytes
	if err1 != nil || err2 != nil || len(point.X.Buffer) > size || len(point.Y.Buffer) > size {
		return nil, errors.New("it has returned another kind of key")
	}
	number := func(p tpm2.TPM2BECCParameter) *big.Int { return new(big.Int).SetBytes(p.Buffer) }
	i := &control.Identity{Source: control.IdentityTPM, PublicKey: make([]byte, 1+2*size)}
	i.PublicKey[0] = 4 // uncompressed
	number(point.X).FillBytes(i.PublicKey[1 : 1+size])
	number(point.Y).FillBytes(i.PublicKey[1+size:])
	i.Signature, err = asn1.Marshal([]*big.Int{number(raw.SignatureR), number(raw.SignatureS)})
	return i, err
}

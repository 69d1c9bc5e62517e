// The secrets that gateways share, and their rotation.
import { call, may, urlOf } from "./api"
import { attempt, Dialog, Done, show } from "./dialog"
import { confirm } from "./form"
import { count, names } from "./format"
import { useRead } from "./live"
import type { Key, KeyRing, KeyWait } from "./types"
import { Badge, Card, Copyable, Loaded, Note, Table, When } from "./ui"

const stepwise = "All gateways get the new key, then use it, then drop the old one. Devices are not affected."

const kinds = {
  wireguard: {
    name: "WireGuard key",
    use: "Used for handshakes with devices. The public key is in every device's file.",
    rotation: "New files get the new key. The old key also works until you retire it. Every device needs a new file before then.",
  },
  cluster: { name: "cluster key", use: "Lets gateways join.", rotation: stepwise + " Existing join tokens stop working." },
  gossip: { name: "gossip key", use: "Encrypts the gossip between gateways.", rotation: stepwise },
}
type Kind = keyof typeof kinds

export const rotate = (kind: Kind) =>
  confirm(`Replace the ${kinds[kind].name}?`, <p>{kinds[kind].rotation}</p>, {
    submit: "Replace key",
    danger: kind == "wireguard",
    run: () => call("rotateKey", kind, {}).then(() => `Created a new ${kinds[kind].name}.`),
  })

const skip = (kind: Kind, away: KeyWait[]) =>
  confirm(`Continue without ${names(away.map(w => w.name || w.id))}?`, <p>They get the new key when they are back.</p>, {
    submit: "Continue",
    run: () => call("rotateKey", kind, { skip: away.map(w => w.id) }).then(() => "The rotation continues."),
  })

const retire = (k: Key) =>
  confirm(
    "Retire this WireGuard key?",
    <>
      <p>Devices that use this key are disconnected, and cannot connect until they have a new file. This cannot be undone.</p>
      {k.devices?.length ? (
        <Note tone="warn">Still needed by {names(k.devices, 20)}.</Note>
      ) : (
        <Note tone="ok">No device needs it.</Note>
      )}
    </>,
    {
      submit: "Retire key",
      force: "Retire it anyway",
      danger: true,
      run: (_, s) => call("retireKey", k.id, { force: s.forced }).then(() => "Retired the key."),
    },
  )

async function showClusterKey() {
  const { key } = await call("showClusterKey")
  show(
    <Dialog title="The cluster key">
      <p>Whoever has it can add a gateway, and so read everything. A join token is safer: it works once.</p>
      <Copyable text={key} what="key" />
      <Done />
    </Dialog>,
  )
}

function KeyCard({ ring, kind }: { ring: KeyRing; kind: Kind }) {
  const { name, use } = kinds[kind],
    admin = may.administer(),
    forDevices = kind == "wireguard"
  const keys = (forDevices ? ring.wireguard : ring.keys?.filter(k => k.kind == kind)) ?? []
  const waits = ring.status?.find(s => s.kind == kind && s.rotating)?.waiting_for ?? [],
    away = waits.filter(w => !w.online)
  const users = (k: Key) =>
    !forDevices
      ? `${k.used} of ${count(k.of, "gateway")}`
      : k.state == "old"
        ? count(k.devices?.length ?? 0, "device")
        : "new files"
  return (
    <Card
      title={"The " + name}
      lead={use}
      actions={
        admin && (
          <>
            {kind == "cluster" && <button onClick={() => attempt(showClusterKey)}>Show key</button>}
            <button aria-label={"Replace the " + name} onClick={() => rotate(kind)}>
              Replace
            </button>
          </>
        )
      }>
      {waits.length > 0 && (
        <Note
          tone={away.length ? "warn" : "idle"}
          action={admin && away.length > 0 && <button onClick={() => skip(kind, away)}>Skip offline gateways</button>}>
          The rotation waits for {names(waits.map(w => (w.name || w.id) + (w.online ? "" : " (offline)")))}.
        </Note>
      )}
      <Table
        rows={keys}
        id={k => k.id}
        columns={[
          {
            head: "Key",
            class: "half",
            cell: k => (
              <>
                <code>{k.id.slice(0, 12)}</code>
                <Badge tone={k.state == "in use" ? "ok" : "idle"}>{k.state}</Badge>
                {k.exposed && <Badge tone="fail">known to an evicted gateway</Badge>}
                {admin && forDevices && k.state == "old" && <button onClick={() => retire(k)}>Retire</button>}
              </>
            ),
          },
          {
            head: "Made",
            class: "md fifth",
            cell: k => (
              <>
                <When time={k.made} none="with the cluster" />
                {k.by && " at " + k.by}
              </>
            ),
          },
          { head: "Used by", cell: users },
        ]}
      />
    </Card>
  )
}

export const Keys = () => (
  <Loaded read={useRead(urlOf("showKeyRing"), { gap: 1000, every: 4000 })}>
    {ring => (Object.keys(kinds) as Kind[]).map(kind => <KeyCard ring={ring} kind={kind} />)}
  </Loaded>
)

// The checks of `gatemesh doctor`, and the replication state of the other gateways.
import { useState } from "preact/hooks"
import { call, may, urlOf } from "./api"
import { close, show } from "./dialog"
import { download } from "./files"
import { confirm, Form, FormDialog, More, Tick, type Values } from "./form"
import { bytes, count, date, localTime } from "./format"
import { overview, useRead } from "./live"
import type { Check, SyncObjects, SyncPeer } from "./types"
import { Badge, Card, Checks, Empty, Facts, Loaded, Note, Said, State, Table, When } from "./ui"

const compare = (p: SyncPeer) =>
  confirm(
    `Compare all data with ${p.name}?`,
    <p>The two gateways synchronise their differences. Nothing is lost, and devices are not affected.</p>,
    {
      submit: "Compare data",
      run: () => call("resync", p.id).then(r => `Received ${count(r.received, "record")}, sent ${r.sent}.`),
    },
  )

/** Lists the archive before it is saved. */
async function collect(v: Values) {
  const a = await call("diagnostics", { keep_names: !!v.keep_names })
  async function save() {
    download(
      `gatemesh-diagnostics-${localTime(a.made).slice(0, 10)}.zip`,
      Uint8Array.from(atob(a.zip!), c => c.charCodeAt(0)),
    )
    close()
  }
  show(
    <FormDialog title="What the archive contains" submit="Download archive" run={save}>
      {a.gateways?.map(g =>
        g.problem ? (
          <Note tone="warn">
            {g.name} is missing: <Said text={g.problem} />
          </Note>
        ) : (
          <More label={`${g.name}: ${count(g.files?.length ?? 0, "file")}`}>
            <div>
              {g.files?.map(f => (
                <small>
                  {f.name}, {bytes(f.size)}
                  {f.problem && ": " + f.problem}
                </small>
              ))}
            </div>
          </More>
        ),
      )}
      {a.privacy?.map(line => (
        <p>
          <Said text={line} />
        </p>
      ))}
    </FormDialog>,
  )
}

function CopyState({ peer: p }: { peer: SyncPeer }) {
  if (!p.linked) return <State tone="fail">Not connected</State>
  if (p.differs) return <State tone="fail">Differs</State>
  if (p.in_sync) return <State tone="ok">Up to date</State>
  return <State tone="warn">{p.behind || !p.ahead ? "Behind" : "Ahead"}</State>
}

/** The objects with changes that one gateway lacks. */
function Differences({ title, list }: { title: string; list?: SyncObjects | null }) {
  if (!list) return null
  const objects = list.objects ?? []
  return (
    <Card
      title={title}
      lead={
        list.total > objects.length
          ? `${objects.length} of at least ${count(list.total, "object")}, revocations first.`
          : list.total
            ? count(list.total, "object") + "."
            : "Only the gateways' own records, such as the audit log."
      }>
      <Table
        rows={objects}
        id={o => String(objects.indexOf(o))}
        columns={[
          { head: "Object", cell: o => `${o.kind} ${o.name}` },
          {
            head: "Change",
            cell: o => (
              <>
                {o.fields ? `${o.change}: ${o.fields.join(", ")}` : o.change} {o.revokes && <Badge tone="warn">revocation</Badge>}
              </>
            ),
          },
          { head: "Made at", class: "md", cell: o => o.gateway },
          { head: "When", class: "md", cell: o => <When time={o.at} /> },
        ]}
      />
    </Card>
  )
}

export function Health() {
  const [checks, setChecks] = useState<Check[]>(),
    status = overview.value.data?.status
  const replication = useRead(urlOf("syncStatus"), { on: ["gateways"], gap: 1000, every: 4000 })
  const issuers: Record<string, string> = { cluster: "the cluster", file: "a file", acme: "ACME" }
  const alone = (
    <Empty title="There is no other copy">
      <p>Add a second gateway, or make backups.</p>
    </Empty>
  )
  return (
    <>
      <Card
        title="Checks"
        lead="Checks this gateway's ports, firewall, clock and disk. It takes a few seconds and changes nothing."
        actions={<Form submit="Run checks" run={() => call("doctor").then(setChecks)} />}>
        {checks && <Checks checks={checks} />}
      </Card>
      <Card title="Replication" lead="Every gateway keeps all data.">
        <Loaded read={replication}>
          {sync => (
            <Table
              rows={sync.peers ?? []}
              id={p => p.id}
              empty={alone}
              columns={[
                { head: "Gateway", cell: p => p.name || p.id },
                { head: "State", cell: p => <CopyState peer={p} /> },
                { head: "Last report", class: "md", cell: p => <When time={p.last_seen} /> },
                may.administer() && {
                  head: "Actions",
                  class: "act",
                  cell: p => p.linked && <button onClick={() => compare(p)}>Compare</button>,
                },
              ]}
            />
          )}
        </Loaded>
      </Card>
      {replication.data?.peers?.map(p => (
        <>
          <Differences title={`Changes that ${p.name || p.id} lacks`} list={p.lacks} />
          <Differences title={`Changes of ${p.name || p.id} that this gateway lacks`} list={p.has} />
        </>
      ))}
      {may.administer() && (
        <Card
          title="Diagnostics"
          lead="One archive about all gateways for a bug report, without secrets. You see its contents first.">
          <Form submit="Collect diagnostics" run={collect}>
            <Tick label="Keep names and public addresses" name="keep_names" hint="Otherwise they are replaced by pseudonyms." />
          </Form>
        </Card>
      )}
      {status && (
        <Card title={"This gateway: " + status.gateway}>
          <Facts
            of={{
              Cluster: <code>{status.cluster}</code>,
              State: status.state + (status.reason && ": " + status.reason),
              "Free disk space": status.disk.free > 0 && bytes(status.disk.free),
              Certificate: status.admin && `from ${issuers[status.admin.issuer]}, until ${date(status.admin.expires)}`,
              Fingerprint: status.admin && <code>{status.admin.fingerprint}</code>,
            }}
          />
        </Card>
      )}
    </>
  )
}

// Backup and restore.
import { useEffect, useRef, useState } from "preact/hooks"
import { call, request, urlOf } from "./api"
import { Chooser } from "./chooser"
import { attempt, notify } from "./dialog"
import { base64Of, download } from "./files"
import { Choice, chosenFile, confirm, Field, Form, NewPassword, newPassword, type Submission, type Values } from "./form"
import { count, lastDay, moment, names } from "./format"
import type { BackupObject, RestoredObjects } from "./types"
import { Badge, Card, Empty, Facts, Note, Said } from "./ui"

async function backUp(v: Values, s: Submission) {
  const answer = await request(urlOf("encryptedBackup", {}), {
    method: "POST",
    body: JSON.stringify({ passphrase: newPassword(v) }),
  })
  download(`gatemesh-${lastDay(new Date().toISOString())}.age`, await answer.blob())
  s.form.reset()
  notify("Created the backup. It cannot be read without its passphrase.")
}

async function leave() {
  const server = await call("exportServer")
  confirm(
    "Download the file of a plain server?",
    <>
      <p>
        It has {count(server.peers, "peer")}, the access rules, the private key and all preshared keys, and is not encrypted. The
        server has no failover and no name server, and forwards IPv6 only if its host does.
      </p>
      {server.losses?.map(l => (
        <Note tone="warn">
          <Said text={`${l.text}: ${names(l.names ?? [])}`} />
        </Note>
      ))}
    </>,
    {
      submit: "Download wg0.conf",
      async run() {
        download("wg0.conf", server.text)
        return "Downloaded wg0.conf. Keep it private."
      },
    },
  )
}

interface Upload {
  file: string
  passphrase: string
}

/** `listRemoved` shows the objects that the merge has not brought back, and returns their number. */
async function merge(backup: Upload, s: Submission, listRemoved: () => Promise<number>) {
  const found = await call("restoreEncrypted", { ...backup, dry_run: true })
  confirm(
    "Merge this backup into the cluster?",
    <>
      <Facts of={{ Made: moment(found.made), Contains: count(found.devices, "device"), Version: found.version }} />
      <p>Missing records are restored. Newer changes and deletions are kept.</p>
    </>,
    {
      submit: "Restore backup",
      async run() {
        const { before, after } = await call("restoreEncrypted", backup)
        s.form.reset()
        const removed = await listRemoved()
        const rest = removed ? ` Not restored: ${count(removed, "removed object")}. Choose from the list below.` : ""
        return `Merged the backup. The cluster had ${count(before, "device")} and has ${after}.${rest}`
      },
    },
  )
}

const refOf = (o: BackupObject) => `${o.kind}:${o.id}`

/** The objects of a backup that the cluster lacks. */
function Missing({ backup, found }: { backup: Upload; found: RestoredObjects }) {
  const [rows, setRows] = useState(found.objects ?? []),
    section = useRef<HTMLElement>(null)
  useEffect(() => void section.current!.scrollIntoView(), [])
  function restore(objects: BackupObject[]) {
    const what = count(objects.length, "object"),
      disabled = objects.filter(o => o.disabled)
    confirm(
      `Restore ${what}?`,
      <>
        <b>{names(objects.map(o => `${o.kind} ${o.name}`))}</b>
        <p>This undoes their removal, and gives back the access that they had. The audit log records each of them.</p>
        {disabled.length > 0 && <Note>Disabled until you enable them: {names(disabled.map(o => o.name))}.</Note>}
      </>,
      {
        submit: "Restore " + what,
        async run() {
          const restored = new Set(objects.map(refOf))
          await call("restoreObjects", { ...backup, objects: [...restored] })
          setRows(rows.filter(o => !restored.has(refOf(o))))
          return `Restored ${what}.`
        },
      },
    )
  }
  return (
    <section class="stack" ref={section}>
      <h2>Removed since the backup of {moment(found.made)}</h2>
      <Chooser
        rows={rows}
        noun="object"
        id={refOf}
        name={o => o.name}
        text={o => [o.kind, o.name, o.details].join(" ")}
        action={["Restore", restore]}
        columns={[
          {
            head: "Name",
            class: "name",
            cell: o => (
              <>
                {o.name} {o.disabled && <Badge>disabled</Badge>}
                <small class="sm">{o.details}</small>
              </>
            ),
          },
          { head: "Details", class: "md details", cell: o => <span title={o.details}>{o.details}</span> },
          { head: "Kind", cell: o => o.kind },
        ]}
        empty={<Empty icon="backups" title="The cluster has all devices, networks, sets and rules of this backup" />}
      />
    </section>
  )
}

export function Backup() {
  const [chosen, setChosen] = useState<{ backup: Upload; found: RestoredObjects; n: number }>()
  async function check(v: Values, s: Submission) {
    const backup = { file: await base64Of(chosenFile(s)!), passphrase: v.passphrase }
    async function listRemoved() {
      const found = await call("restoreObjects", backup)
      setChosen({ backup, found, n: (chosen?.n ?? 0) + 1 })
      return found.objects?.length ?? 0
    }
    await (v.what == "lost" ? merge(backup, s, listRemoved) : listRemoved())
  }
  return (
    <>
      <div class="columns">
        <Card
          title="Make a backup"
          lead="One encrypted file with the devices, networks, rules, settings, users and the cluster's secrets.">
          <Form submit="Download backup" run={backUp}>
            <NewPassword label="Passphrase" />
          </Form>
        </Card>
        <Card
          title="Restore"
          lead={
            <>
              Restores into this cluster. If no gateway is left, use <code>gatemesh restore</code>.
            </>
          }>
          <Form submit="Check backup" run={check}>
            <Field label="Backup file" name="file" type="file" required hint="You see its contents before anything changes." />
            <Field label="Its passphrase" name="passphrase" type="password" required />
            <Choice
              label="What to restore"
              name="what"
              options={[
                ["lost", "Lost records", "Merges the backup. What was removed stays removed."],
                ["chosen", "Removed objects", "You choose among the devices, networks, sets and rules that were removed since."],
              ]}
            />
          </Form>
        </Card>
        <Card title="Leave" lead="The file of a plain wg-quick server that serves the devices with their present files.">
          <button onClick={() => attempt(leave)}>Prepare server file</button>
        </Card>
      </div>
      {chosen && <Missing key={chosen.n} backup={chosen.backup} found={chosen.found} />}
    </>
  )
}

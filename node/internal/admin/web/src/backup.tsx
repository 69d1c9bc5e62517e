// Backup and restore.
import { call, request, urlOf } from "./api"
import { notify } from "./dialog"
import { base64Of, download } from "./files"
import { chosenFile, confirm, Field, Form, NewPassword, newPassword, type Submission, type Values } from "./form"
import { count, lastDay, moment } from "./format"
import { Card, Facts } from "./ui"

async function backUp(v: Values, s: Submission) {
  const answer = await request(urlOf("encryptedBackup", {}), {
    method: "POST",
    body: JSON.stringify({ passphrase: newPassword(v) }),
  })
  download(`gatemesh-${lastDay(new Date().toISOString())}.age`, await answer.blob())
  s.form.reset()
  notify("Created the backup. It cannot be read without its passphrase.")
}

async function check(v: Values, s: Submission) {
  const backup = { file: await base64Of(chosenFile(s)!), passphrase: v.passphrase }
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
        return `Merged the backup. The cluster had ${count(before, "device")} and has ${after}.`
      },
    },
  )
}

export const Backup = () => (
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
          Merges a backup into this cluster. If no gateway is left, use <code>gatemesh restore</code>.
        </>
      }>
      <Form submit="Check backup" run={check}>
        <Field label="Backup file" name="file" type="file" required hint="You see its contents before anything changes." />
        <Field label="Its passphrase" name="passphrase" type="password" required />
      </Form>
    </Card>
  </div>
)

// What a person gets to set up a device of their own: a first file, a new file, or a command for our client.
import { useRef, useState } from "preact/hooks"
import { asRefusal, call, identify, me, type Refusal, urlOf } from "./api"
import { DeviceFile, type MadeFile, useKeyPair } from "./enrol"
import { newPresharedKey } from "./files"
import type { Values } from "./form"
import { moment } from "./format"
import { ourClient } from "./kinds"
import { ownPage, useRead } from "./live"
import type { OwnEnrolKey } from "./types"
import { type Children, Copyable, Icon, Note, Trouble } from "./ui"

export const useOwnDevices = () => useRead(urlOf("listOwnDevices"), { on: ["devices"], every: 2000 })

export interface Setup {
  name: string
  file?: MadeFile
  enrolKey?: OwnEnrolKey
  /** For a new file: makes the gateway replace the old key. It may be repeated. */
  commit?: () => Promise<unknown>
}

/** Returns the functions that submit a form with an OwnKindField. */
export function useSetup() {
  const keyPair = useKeyPair(),
    presharedKey = useRef(newPresharedKey())
  async function add(name: string, v: Values): Promise<Setup> {
    if (v.for == ourClient) return { name, enrolKey: await call("createOwnEnrolKey", { name }) }
    const { publicKey, privateKey } = await keyPair(v)
    const enrolment = await call("addOwnDevice", { name, public_key: publicKey, for: v.for })
    return { name: enrolment.device.name, file: { enrolment, privateKey } }
  }
  // The new key ends the tunnel through which this page may have been reached. So this only fetches the file.
  async function renew(id: string, v: Values): Promise<Setup> {
    const { publicKey, privateKey } = await keyPair(v)
    const keys = { public_key: publicKey, preshared_key: presharedKey.current, for: v.for || undefined }
    const draft = await call("renewOwnDevice", id, { ...keys, dry_run: true })
    return { name: draft.device.name, file: { enrolment: draft, privateKey }, commit: () => call("renewOwnDevice", id, keys) }
  }
  return { keyPair, add, renew }
}

/** The children are shown once the person may leave. */
export function SetupSteps({ file, enrolKey, commit, children }: Setup & { children?: Children }) {
  const list = useOwnDevices().data
  const d = list?.devices?.find(d => (file ? d.id == file.enrolment.device.id : d.enrolment?.key == enrolKey!.id))
  const [refusal, setRefusal] = useState<Refusal>()
  const [sent, setSent] = useState(false)
  function activate() {
    setSent(true)
    setRefusal(undefined)
    commit!()
      .then(identify)
      .catch(e => asRefusal(e).code != "unreachable" && setRefusal(asRefusal(e)))
  }
  // A login at a provider leaves the page, and this tab has the only copy of the key.
  const logInBeside = () =>
    call("logOut")
      .catch(() => {})
      .then(() => open(ownPage + "/#/me"))
  const inactive = commit && !d && (!sent || !!refusal)
  const activation = d ? (
    <Note tone="ok">The new file is active.</Note>
  ) : (
    <Note tone="warn">
      <Trouble error={refusal} />
      <p>
        {inactive
          ? "Once you have saved the file, activate it. That ends the old file."
          : "The gateway has not answered, which is normal through the old tunnel. If that tunnel still works, activate again."}
      </p>
      <div class="actions">
        {refusal && list?.log_in_to_renew && <button onClick={logInBeside}>Log in again in a new tab</button>}
        <button onClick={activate}>Activate the new file</button>
      </div>
    </Note>
  )
  return (
    <>
      {file ? (
        <DeviceFile
          {...file}
          online={inactive ? undefined : !!d?.gateway}
          inactive={inactive}
          activation={commit && activation}
          own
        />
      ) : (
        <ClientSteps enrolKey={enrolKey!} connected={d?.gateway && d.name} />
      )}
      {!inactive && children}
    </>
  )
}

function ClientSteps({ enrolKey: { key, expires }, connected }: { enrolKey: OwnEnrolKey; connected?: string }) {
  const windows = navigator.userAgent.includes("Windows")
  // Other users can read the arguments of a running program, but not those of the shell's echo.
  const command = windows ? "gatemesh-connect install-service -" : `echo ${key} | sudo gatemesh-connect /dev/stdin`
  return (
    <div class="stack">
      <p>
        <a href="docs/client.md#enrol-your-own-computer" target="_blank">
          Install the client
        </a>
        , and run this{windows && " as administrator"}. It works once, until {moment(expires)}
        {me.value?.method != "invitation" && " or until you log out"}.
      </p>
      <Copyable text={command} what="command" />
      {windows && (
        <>
          <p>It asks for this enrol key:</p>
          <Copyable text={key} what="key" />
        </>
      )}
      <p class={connected ? "watch ok" : "watch"} role="status">
        {connected ? <Icon name="ok" /> : <i />}
        {connected ? connected + " is connected." : "Waiting for the client to connect…"}
      </p>
      <small>
        <code>gatemesh-connect status</code> shows the connection, and the link when a login is due.
      </small>
    </div>
  )
}

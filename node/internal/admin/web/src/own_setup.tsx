// What a person gets to set up a device of their own: a first file, a new file, or a command for our client.
import { useEffect, useRef, useState } from "preact/hooks"
import { asRefusal, call, type Refusal, urlOf } from "./api"
import { attempt } from "./dialog"
import { DeviceFile, type MadeFile, useKeyPair } from "./enrol"
import { newPresharedKey } from "./files"
import type { Values } from "./form"
import { moment } from "./format"
import { ourClient } from "./kinds"
import { useRead } from "./live"
import type { OwnEnrolKey } from "./types"
import { Copyable, Icon, Note, Trouble } from "./ui"

export const useOwnDevices = () => useRead(urlOf("listOwnDevices"), { on: ["devices"], every: 2000 })

export interface Setup {
  name: string
  file?: MadeFile
  enrolKey?: OwnEnrolKey
  /** Set if the gateway has not confirmed the file's key: the open request, and a function that repeats it. */
  unconfirmed?: { request: Promise<unknown>; repeat: () => Promise<unknown> }
}

/** How long a new file waits for the gateway's confirmation, in milliseconds. */
const confirmationWait = 3000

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
  // The new key ends the tunnel through which this page may have been reached. So a dry run fetches the file first.
  async function renew(id: string, v: Values): Promise<Setup> {
    const { publicKey, privateKey } = await keyPair(v)
    const keys = { public_key: publicKey, preshared_key: presharedKey.current, for: v.for || undefined }
    const draft = await call("renewOwnDevice", id, { ...keys, dry_run: true })
    const repeat = () => call("renewOwnDevice", id, keys)
    const request = repeat().catch(e => {
      if (asRefusal(e).code != "unreachable") throw e
    })
    const answer = await Promise.race([request, new Promise<void>(resolve => setTimeout(resolve, confirmationWait))])
    return {
      name: draft.device.name,
      file: { enrolment: answer || draft, privateKey, renewed: true },
      unconfirmed: answer ? undefined : { request, repeat },
    }
  }
  return { keyPair, add, renew }
}

export function SetupSteps({ file, enrolKey, unconfirmed }: Setup) {
  const devices = useOwnDevices().data?.devices
  const d = devices?.find(d => (file ? d.id == file.enrolment.device.id : d.enrolment?.key == enrolKey!.id))
  const [refusal, setRefusal] = useState<Refusal>()
  useEffect(() => void unconfirmed?.request.catch(e => setRefusal(asRefusal(e))), [])
  if (refusal && !d) return <Trouble error={refusal} />
  if (!file) return <ClientSteps enrolKey={enrolKey!} connected={d?.gateway && d.name} />
  return (
    <>
      {unconfirmed && !d && (
        <Note tone="warn">
          <p>
            The gateway has not answered. That is normal if you came through the old tunnel: keep this page open, and load the
            file. If the old tunnel still works, send the key again first.
          </p>
          <button onClick={() => attempt(unconfirmed.repeat)}>Send the key again</button>
        </Note>
      )}
      <DeviceFile {...file} online={!!d?.gateway} own />
    </>
  )
}

function ClientSteps({ enrolKey: { key, expires }, connected }: { enrolKey: OwnEnrolKey; connected?: string }) {
  const windows = navigator.userAgent.includes("Windows")
  // Other users can read the arguments of a running program, but not those of the shell's echo.
  const command = windows ? "gatemesh-connect install-service " + key : `echo ${key} | sudo gatemesh-connect /dev/stdin`
  return (
    <div class="stack">
      <p>
        <a href="docs/how-to/client.md#enrol-your-own-computer" target="_blank">
          Install the client
        </a>
        , and run this{windows && " as administrator"}. It works once, until {moment(expires)} or until you log out.
      </p>
      <Copyable text={command} what="command" />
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

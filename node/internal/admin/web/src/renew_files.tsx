// Renewing the files of many devices.
import { useState } from "preact/hooks"
import { asRefusal, call, may, Refusal, urlOf } from "./api"
import { showDevices } from "./device_filter"
import { Dialog, show } from "./dialog"
import { download, pathsInArchive, privateKeysIn, withKey, zip } from "./files"
import { confirm, Field } from "./form"
import { count, names } from "./format"
import { overview, useRead } from "./live"
import { progress, ProgressBar } from "./progress"
import type { DeviceSelection } from "./types"
import { Icon, Note, Said, Trouble } from "./ui"
import { useUnsaved } from "./unsaved"

/** Says how many devices need a new file and why, and offers the files. */
export function FilesToRenew() {
  const n = overview.value.data?.needs_file ?? 0,
    filter = { state: "needs-file" }
  const some =
    useRead(n > 0 && urlOf("listDevices", { ...filter, limit: 5 }), { on: ["devices", "gateways"], gap: 5000 }).data ?? []
  if (!n) return null
  const reasons = some.flatMap(d => d.findings?.filter(f => d.file_reasons?.includes(f.name)).map(f => f.text) ?? [])
  return (
    <Note>
      {count(n, "device")} {n == 1 ? "needs" : "need"} a new file
      {some.length > 0 &&
        ": " +
          names(
            some.map(d => d.name),
            5,
            Math.max(0, n - some.length),
          )}
      .
      {[...new Set(reasons)].slice(0, 3).map(text => (
        <small>
          <Said text={text} />
        </small>
      ))}
      <div class="actions">
        {may.operate() && (
          <button onClick={() => renewFiles({ devices: ["*"], filter }, count(n, "device"))}>
            Renew {n == 1 ? "its file" : "their files"}
          </button>
        )}
        <button onClick={() => showDevices(filter)}>Show {n == 1 ? "device" : "devices"}</button>
      </div>
    </Note>
  )
}

export const renewFiles = (selection: DeviceSelection, what: string) =>
  confirm(
    `Renew the files of ${what}`,
    <>
      <p>The new files list the current gateways and networks. The devices keep their keys and stay connected.</p>
      <Field
        label="Their current files"
        name="files"
        type="file"
        multiple
        hint="Only the private keys are copied, within this browser. Without a device's file, you insert its key by hand."
      />
      <ProgressBar />
    </>,
    {
      submit: "Renew files",
      async run(_, s) {
        const keys = await privateKeysIn([...s.form.querySelector<HTMLInputElement>("[type=file]")!.files!])
        const devices = (await call("checkFiles", selection)).devices ?? []
        if (keys.size && !devices.some(d => keys.has(d.id)))
          throw new Refusal("none of these files belongs to a selected device", "choose the files that the devices use now")
        const paths = pathsInArchive(devices.map(d => d.name))
        const files: { name: string; text: string }[] = []
        let failure: Refusal | undefined
        for (const d of devices) {
          progress.value = { done: files.length, total: devices.length }
          const renewed = await call("renewDeviceFile", d.id, {}).catch(e => void (failure = asRefusal(e)))
          if (!renewed) break
          files.push({ name: paths[files.length], text: withKey(renewed.text ?? "", keys.get(d.id) ?? "") })
        }
        progress.value = undefined
        if (failure && !files.length) throw failure
        const keyless = devices.slice(0, files.length).flatMap(d => (keys.has(d.id) ? [] : [d.name]))
        const rest = devices.slice(files.length).map(d => d.name)
        show(<RenewedFiles archive={zip(files)} done={files.length} {...{ keyless, rest, failure }} />)
      },
    },
  )

function RenewedFiles(p: { archive: Blob; done: number; keyless: string[]; rest: string[]; failure?: Refusal }) {
  const [saved, setSaved] = useState(false)
  useUnsaved(saved ? "" : "The new files have not been saved.")
  return (
    <Dialog title={`Made new files for ${count(p.done, "device")}`}>
      <Trouble error={p.failure} />
      {p.failure && <p>Without a new file: {names(p.rest)}.</p>}
      <p>Download the archive, and load each file on its device.</p>
      {p.keyless.length > 0 && (
        <Note tone="warn">
          Replace <code>{"<private key>"}</code> with the device's private key in the files of {names(p.keyless)}.
        </Note>
      )}
      <div class="buttons">
        <button class={saved ? "" : "primary"} onClick={() => (download("devices.zip", p.archive), setSaved(true))}>
          <Icon name="download" />
          Download files
        </button>
      </div>
    </Dialog>
  )
}

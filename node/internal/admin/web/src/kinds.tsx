// The kinds of client, from the table in node/internal/clientkind.
import { useState } from "preact/hooks"
import { Select } from "./form"

interface Kind {
  name: string
  title: string
  use: "scan" | "import" | "paste" // how its file gets onto the device
}

/** The bundler defines it. The last kind is the default. */
declare const clientKinds: Kind[]

export const kindOf = (name?: string) => clientKinds.find(k => k.name == name) ?? clientKinds.at(-1)!

/** Asks for the kind of client. Without an initial kind the user must choose. */
export const KindField = ({ initial = "" }: { initial?: string }) => (
  <Select
    label="Kind of device"
    name="for"
    required
    initial={initial}
    options={[...(initial ? [] : [{ name: "", title: "Choose…" }]), ...clientKinds].map(k => [k.name, k.title])}
    hint="Each kind needs its own form of the file. Phones get a QR code."
  />
)

/** The kind of the phone or tablet that shows this page; "" on a computer. An iPad calls itself a Macintosh. */
export const thisPhone = /Android/.test(navigator.userAgent)
  ? "android"
  : /iPhone|iPad/.test(navigator.userAgent) || (/Macintosh/.test(navigator.userAgent) && navigator.maxTouchPoints > 1)
    ? "ios"
    : ""

const appStores: Record<string, string> = {
  android: "https://play.google.com/store/apps/details?id=com.wireguard.android",
  ios: "https://apps.apple.com/app/wireguard/id1441195209",
}

export const AppLink = ({ kind }: { kind: string }) => (
  <a href={appStores[kind] ?? "https://www.wireguard.com/install/"} target="_blank" rel="noreferrer">
    WireGuard app
  </a>
)

/** The value of OwnKindField for our own client, which needs no file. */
export const ourClient = "gatemesh"

/** KindField for people who are not staff. For a renewal it offers the previous kind, as "", instead of our client. */
export function OwnKindField({ renewal, initial = thisPhone }: { renewal?: boolean; initial?: string }) {
  const [kind, setKind] = useState(initial)
  const names = new Set(["ios", "android", "windows", "macos", "networkmanager", initial || "other", "other"])
  const options = [...names].map((name): [string, string] => [name, kindOf(name).title])
  if (!initial) options.unshift(["", renewal ? "As before" : "Choose…"])
  if (!renewal && !thisPhone) options.splice(-1, 0, [ourClient, "Computer with the gatemesh client"])
  const hint =
    kind == ourClient ? (
      "You get one command. The client never needs a new file."
    ) : (
      <>
        The device needs the <AppLink kind={kind} />.
      </>
    )
  return <Select label="Kind of device" name="for" required={!renewal} onChange={setKind} {...{ initial, options, hint }} />
}

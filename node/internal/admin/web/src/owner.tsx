// The owner of a device.
import { call, may, urlOf } from "./api"
import { confirm, Select } from "./form"
import { useRead } from "./live"
import { personLink } from "./route"
import type { Device } from "./types"
import { Loaded } from "./ui"
import { sources } from "./users"

export const OwnerLink = ({ device: d }: { device: Device }) =>
  may.administer() ? <a href={personLink(d.owner_id)}>{d.owner}</a> : <>{d.owner}</>

/** The values are owners as the API takes them: an ID, a space and a name. With `required`, nothing is chosen at first. */
export function OwnerSelect({ device: d, required }: { device?: Device; required?: boolean }) {
  const current = d?.owner_id ? `${d.owner_id} ${d.owner}` : ""
  return (
    <Loaded read={useRead(urlOf("listPeople"))}>
      {people => {
        const options: [string, string][] = [["", required ? "Choose…" : "Nobody"]]
        if (required) options.push([nobody, "Nobody"])
        if (current) options.push([current, `${d!.owner} (current owner)`])
        for (const p of people)
          if (p.id != d?.owner_id && !p.disabled) options.push([`${p.id} ${p.name}`, `${p.name} (${sources[p.source]})`])
        const hint =
          "A device gets the access that rules give to this person and their groups. It is disabled when the person is."
        return <Select label="Owner" name="owner" initial={current} {...{ options, hint, required }} />
      }}
    </Loaded>
  )
}

/** The value of a required OwnerSelect that stands for no owner. */
export const nobody = "-"

export const changeOwner = (d: Device) =>
  confirm(`Change the owner of ${d.name}`, <OwnerSelect device={d} />, {
    submit: "Save",
    force: "Save anyway",
    async run(v, s) {
      if (!("owner" in v)) return // the people have not loaded
      await call("setDetails", { devices: [d.id], owner: v.owner, force: s.forced })
      return `Saved ${d.name}.`
    },
  })

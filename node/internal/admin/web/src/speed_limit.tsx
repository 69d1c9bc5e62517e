// The speed limits of devices.
import { Field } from "./form"
import { rate } from "./format"
import type { Device, SpeedLimit } from "./types"

export const limitText = (l?: SpeedLimit) =>
  !!l?.bits_per_second && rate(l.bits_per_second / 8) + (l.tag ? `, by the tag ${l.tag}` : "")

/** The fields for a device's own limits, or for those of a selection. */
export const SpeedLimitFields = ({ of }: { of?: Device }) => (
  <>
    <Field
      label="Download limit"
      name="download_limit"
      placeholder={of ? "None" : "Unchanged"}
      defaultValue={of?.download_limit ?? ""}
      hint="Bits per second towards the device, such as 20M. A lower limit of a tag wins."
    />
    <Field
      label="Upload limit"
      name="upload_limit"
      placeholder={of ? "None" : "Unchanged"}
      defaultValue={of?.upload_limit ?? ""}
      hint="Bits per second from the device, such as 500k."
    />
  </>
)

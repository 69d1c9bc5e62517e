# Gives the gateway of compose.yaml the TUN data plane. Copy it beside that file as compose.override.yaml, before the first start.
# The host must forward packets; see "One gateway on each host" in docs/how-to/containers.md.
services:
  gateway:
    user: "0"
    # NET_RAW is for --virtual-address, and DAC_OVERRIDE for the volume, which belongs to the image's user.
    cap_add: [NET_ADMIN, NET_RAW, DAC_OVERRIDE]
    devices: [/dev/net/tun]
    environment:
      GATEMESH_DATAPLANE: tun
      GATEMESH_FORWARDING: tunnel # "all" if the host must route for others, such as containers on a bridge

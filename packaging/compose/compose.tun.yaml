# Gives the gateway of compose.yaml the TUN data plane. Copy it beside that file as compose.override.yaml, before the first start.
# The host must forward packets; see docs/containers.md#use-the-tun-data-plane.
#
# While Docker's FORWARD policy drops the traffic of devices, the container is unhealthy. GATEMESH_OPEN_FIREWALL=true
# in gatemesh.env lets that traffic pass, also to the unpublished ports of other containers.
services:
  gateway:
    user: "0"
    # NET_RAW is for virtual addresses, and DAC_OVERRIDE for the volume, which belongs to the image's user.
    cap_add: [NET_ADMIN, NET_RAW, DAC_OVERRIDE]
    devices: [/dev/net/tun]
    environment:
      GATEMESH_DATAPLANE: tun
      GATEMESH_FORWARDING: tunnel # "all" if the host must route for others, such as a second VPN

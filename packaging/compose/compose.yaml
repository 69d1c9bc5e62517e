# One gateway of a cluster. Each host runs this file; see docs/containers.md.
name: gatemesh

services:
  gateway:
    image: localhost/gatemesh
    container_name: gatemesh
    # Other gateways must reach this one at the address that it sees, and it must see the addresses of devices.
    network_mode: host
    restart: always # podman starts only such containers at boot
    stop_grace_period: 60s # for handing the devices over, and for a load balancer to notice
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    secrets: [key] # not a variable, which `inspect` would show
    env_file: gatemesh.env # the flags of `gatemesh up`, such as GATEMESH_PUBLIC and GATEMESH_JOIN
    environment:
      GATEMESH_KEY: file:/run/secrets/key
    volumes: ["data:/data"]

secrets:
  key:
    file: cluster.key

volumes:
  data: {}

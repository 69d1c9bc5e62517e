# Three gateways on one host. See docs/containers.md#with-compose.
x-gateway: &gateway
  image: localhost/gatemesh
  # With published ports, the host's NAT may keep sending a device to the old address of a container that has restarted.
  network_mode: host
  restart: unless-stopped
  stop_grace_period: 60s # for handing the devices over, and for a load balancer to notice
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  secrets: [key] # not a variable: podman-compose puts the values of variables on command lines, and prints those
  environment:
    GATEMESH_KEY: file:/run/secrets/key
    GATEMESH_JOIN: 127.0.0.1:7941,127.0.0.1:7942,127.0.0.1:7943
    GATEMESH_BOOTSTRAP_EXPECT: "3"

services:
  gw1:
    <<: *gateway
    command: [up, --name, gw1, --listen, ":51821", --mesh, "127.0.0.1:7941", --admin, ":7441",
      --public, "${PUBLIC_HOST:?set it to the address or name of this host}:51821"]
    volumes: ["gw1:/data"]
  gw2:
    <<: *gateway
    command: [up, --name, gw2, --listen, ":51822", --mesh, "127.0.0.1:7942", --admin, ":7442",
      --public, "${PUBLIC_HOST:?set it to the address or name of this host}:51822"]
    volumes: ["gw2:/data"]
  gw3:
    <<: *gateway
    command: [up, --name, gw3, --listen, ":51823", --mesh, "127.0.0.1:7943", --admin, ":7443",
      --public, "${PUBLIC_HOST:?set it to the address or name of this host}:51823"]
    volumes: ["gw3:/data"]

secrets:
  key:
    file: ${KEY_FILE:?set it to a file with the output of gatemesh key generate}

volumes: {gw1: {}, gw2: {}, gw3: {}}

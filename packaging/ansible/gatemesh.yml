# Installs, joins and updates the hosts of the group "gateways", one at a time. See docs/install.md#with-ansible.
#
#   ansible-playbook -i inventory gatemesh.yml -e gatemesh_package=$PWD/gatemesh_VERSION_amd64.deb
#
# The first run of a new cluster also needs -e gatemesh_create=true.
- name: Install or update gatemesh
  hosts: gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    # These have other names than the settings, because the variables of a play override those of the inventory.
    flags: "{{ gatemesh_flags | default([]) }}"
    settle: "{{ gatemesh_settle | default(45) | int }}"
    attempts: "{{ [gatemesh_timeout | default(120) | int // 5, 1] | max }}" # with 0, Ansible would ignore "until"
    force: "{{ gatemesh_force | default(false) | bool }}"
    create: "{{ gatemesh_create | default(false) | bool }}"

  tasks:
    - name: Copy the package
      ansible.builtin.copy: {src: "{{ gatemesh_package }}", dest: /var/cache/gatemesh.deb, mode: "0644"}
      check_mode: false

    - name: Compare the package with the installed version
      ansible.builtin.apt: &package {deb: /var/cache/gatemesh.deb, allow_downgrade: "{{ force }}"}
      check_mode: true
      register: comparison

    - name: Read the state of the service
      ansible.builtin.command: systemctl show --property=ActiveState,UnitFileState gatemesh
      register: service
      changed_when: false
      check_mode: false

    - name: Look for the settings of the service
      ansible.builtin.stat: {path: /etc/default/gatemesh, get_checksum: false}
      register: settings

    - name: Wait until the cluster can lose this gateway
      when: comparison is changed and 'ActiveState=active' in service.stdout_lines
      vars:
        # Ansible evaluates every variable that an expression names, even in a branch that is not taken.
        status: "{{ (answer.stdout | from_json) if answer.rc == 0 else {} }}"
        error: "{{ (answer.stderr | from_json).detail if answer.stderr.startswith('{') else answer.stderr }}"
      block:
        - name: Ask the cluster
          ansible.builtin.command: gatemesh status --json
          register: answer
          # The whole condition is here, because failed_when also decides the result after the last retry.
          failed_when: >-
            not ((answer.rc == 0 and (status.failover.can_lose_one or force | bool) and not status.failed and not status.stopped)
            or (answer.rc != 0 and force | bool))
          until: answer is not failed
          retries: "{{ attempts }}"
          delay: 5
          changed_when: false
          check_mode: false
      rescue:
        - name: Halt
          ansible.builtin.fail:
            msg: "the gateway may not stop: {{ status.failover.because if answer.rc == 0 else error }}"

    - name: Install the package, which restarts a running gateway
      ansible.builtin.apt: *package
      when: comparison is changed

    - name: Start a new gateway
      when: not settings.stat.exists and 'ActiveState=inactive' in service.stdout_lines and 'UnitFileState=enabled' not in service.stdout_lines
      vars:
        members: "{{ identities.results | selectattr('stat.exists') | map(attribute='item') | list }}"
      block:
        - name: Look for a cluster on the other hosts
          ansible.builtin.stat: {path: /var/lib/gatemesh/node.key, get_checksum: false}
          delegate_to: "{{ item }}"
          loop: "{{ groups.gateways | reject('eq', inventory_hostname) | list }}"
          register: identities

        - name: Refuse to create a cluster unasked
          ansible.builtin.fail:
            msg: "no host of the inventory has a gateway: list the cluster's gateways, too, or create a cluster with -e gatemesh_create=true"
          when: members | length == 0 and not create | bool

        - name: Create a join token
          ansible.builtin.command: gatemesh token create --quiet --ttl 10m
          delegate_to: "{{ members | first | default(inventory_hostname) }}"
          when: members | length > 0
          register: token
          no_log: true

        - name: Install the service, which joins the cluster or creates the first
          ansible.builtin.command:
            argv: "{{ ['gatemesh', 'service', 'install'] + flags + (['--join', 'file:/dev/stdin'] if members else []) }}"
            stdin: "{{ token.stdout | default(omit) }}"
          no_log: true
      rescue:
        - name: Halt # with the reason, which no_log has hidden
          ansible.builtin.fail:
            msg: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg) }}"

    # This also runs where nothing has changed, so that a second run does not pass a host at which the first has failed.
    - name: Wait until the gateway has run the installed program for a while, accepts devices and reaches the others
      ansible.builtin.shell: |
        fail() { echo "$1" >&2; exit 1; }
        pid=$(systemctl show --value --property=MainPID gatemesh)
        [ "$pid" != 0 ] && age=$(ps -o etimes= -p $pid) || fail 'the gateway does not run; see journalctl -u gatemesh'
        [ -z "$(dpkg --audit gatemesh)" ] || fail 'the package is not configured; see dpkg --audit'
        [ $age -ge {{ settle }} ] || fail 'the gateway has run for less than {{ settle }} s; see journalctl -u gatemesh'
        [ /proc/$pid/exe -ef /usr/bin/gatemesh ] || fail 'the gateway has not restarted with the installed program'
        gatemesh gateway healthcheck >/dev/null && gatemesh status --json
      register: health
      until: health.rc == 0 and not (health.stdout | from_json).failed
      retries: "{{ attempts | int + settle | int // 5 }}"
      delay: 5
      changed_when: false
      when: not ansible_check_mode

    - name: Check that the gateway is in the cluster of the first host
      ansible.builtin.assert:
        that: (health.stdout | from_json).cluster == (hostvars[ansible_play_hosts_all[0]].health.stdout | from_json).cluster
        fail_msg: the gateway is in another cluster than {{ ansible_play_hosts_all[0] }}
        quiet: true
      when: not ansible_check_mode

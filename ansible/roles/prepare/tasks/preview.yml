---
# For --check. The programs run from a temporary directory, in units that systemd forgets. If the playbook is interrupted,
# they end by themselves.
- name: Refuse to check during an operation
  ansible.builtin.fail:
    msg: An operation is in progress. "pgleap check {{ prepare_names.cluster }}" checks it.
  run_once: true
  when: prepare_is_active

- name: Check with temporary daemons
  check_mode: false
  vars:
    prepare_first: "{{ prepare_hosts | first }}"
    prepare_run: systemd-run --quiet --collect --property=BindsTo=pgleap-check.service --property=After=pgleap-check.service
  block:
    - name: Choose the packages
      ansible.builtin.import_tasks: packages.yml

    - name: Create a temporary directory
      ansible.builtin.shell: # noqa: command-instead-of-module
        cmd: |
          set -e
          systemctl stop pgleap-check.service 2>/dev/null || true
          systemd-run --quiet --collect --unit=pgleap-check --property=RuntimeMaxSec=12h \
            --property='ExecStopPost=/bin/rm -rf {{ prepare_preview }}' /bin/sleep infinity
          rm -rf {{ prepare_preview }}
          mkdir -m 755 {{ prepare_preview }}
      changed_when: false

    - name: Copy the packages there
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: "{{ prepare_preview }}/"
        mode: "0644"
      diff: false
      loop: "{{ [coordinator_package, agent_package] | select | list }}"

    - name: Unpack them
      ansible.builtin.shell:
        cmd: |
          set -eo pipefail
          umask 022
          for name in pgleap pgleap-agent; do
          {% if ansible_facts.os_family == 'RedHat' %}
            compgen -G "$name-[0-9]*.rpm" >/dev/null || dnf download --quiet $name
            rpm2archive - <$name-[0-9]*.rpm | tar -xz
          {% else %}
            compgen -G "${name}_*.deb" >/dev/null || apt-get download --quiet $name
            dpkg-deb --extract ${name}_*.deb .
          {% endif %}
          done
        chdir: "{{ prepare_preview }}"
        executable: /bin/bash
      changed_when: false

    - name: Discover the cluster
      ansible.builtin.import_tasks: discover.yml

    - name: Find the addresses that can be tried
      ansible.builtin.import_tasks: services.yml

    - name: Create a temporary directory on the control host
      ansible.builtin.tempfile:
        state: directory
        prefix: pgleap-check-
      delegate_to: localhost
      become: false
      run_once: true
      register: prepare_scratch

    - name: Use it for the certificates
      ansible.builtin.set_fact: # noqa: var-naming[no-role-prefix]
        certificates_dir: "{{ prepare_scratch.path }}"
        prepare_pgleap:
          - "{{ prepare_command }}"
          - --coordinator={{ hostvars[prepare_first].coordinator_address | regex_replace('^(.*:.*)$', '[\1]') }}:{{ coordinator_port | default(7430) }}
          - --tls-dir={{ prepare_scratch.path }}/operator/ansible

    - name: Issue temporary certificates
      ansible.builtin.shell:
        cmd: |
          set -e
          issue() { {{ prepare_command | quote }} pki issue --dir ca --days 1 --role "$1" --name "$2" --out "$3"; }
          {{ prepare_command | quote }} pki init --dir ca
          issue operator ansible operator/ansible
          issue coordinator check {{ prepare_first | quote }}/coordinator
          {% for host in prepare_hosts %}
          issue agent {{ hostvars[host].agent_host | quote }} {{ host | quote }}/agent
          {% endfor %}
        chdir: "{{ certificates_dir }}"
      delegate_to: localhost
      become: false
      run_once: true
      changed_when: false

    - name: Copy them
      ansible.builtin.copy:
        src: "{{ certificates_dir }}/{{ inventory_hostname }}/"
        dest: "{{ prepare_preview }}/tls/"
        owner: "{{ agent_user }}"
        mode: "0600"
        directory_mode: "0700"
      diff: false

    - name: Write the agent's configuration
      ansible.builtin.copy:
        content: "{{ lookup('template', role_path ~ '/../agent/templates/agent.toml.j2', template_vars=prepare_places) }}"
        dest: "{{ prepare_preview }}/agent.toml"
        mode: "0644"
      vars:
        prepare_places:
          agent_port: "{{ agent_port | default(7432) }}"
          ansible_managed: Temporary
          agent_state_dir: "{{ prepare_preview }}/new/agent"
          agent_tls_dir: "{{ prepare_preview }}/tls/agent"

    # Those of an earlier run would have the ports. They are idle, because no operation is in progress.
    - name: Start the agents and one coordinator
      ansible.builtin.shell: # noqa: command-instead-of-module
        cmd: |
          set -e
          run() { name=$1; shift; {{ prepare_run }} --uid={{ agent_user | quote }} --unit=pgleap-check-$name \
            --property=Type=notify --property=Conflicts=pgleap-$name.service --property=After=pgleap-$name.service "$@"; }
          run agent --property=LimitNOFILE=65536 {{ prepare_preview }}/usr/bin/pgleap-agent run --config {{ prepare_preview }}/agent.toml
          {% if inventory_hostname == prepare_first %}
          run coordinator {{ prepare_preview }}/usr/bin/pgleap serve --begin --data-dir {{ prepare_preview }}/new/coordinator \
            --tls-dir {{ prepare_preview }}/tls/coordinator --advertise {{ prepare_pgleap[1].split('=')[1] | quote }} \
            --listen {{ '[::]' if ':' in coordinator_address else '0.0.0.0' }}:{{ coordinator_port | default(7430) }}
          {% endif %}
      changed_when: false

    - name: Apply the fleet file
      ansible.builtin.import_tasks: apply.yml

    - name: Check the cluster
      ansible.builtin.import_tasks: check.yml

  always:
    - name: Remove the temporary daemons and their directory
      ansible.builtin.shell: # noqa: command-instead-of-module
        cmd: |
          systemctl stop 'pgleap-check-*' || true
          systemctl stop pgleap-check.service
          for unit in pgleap-agent.service pgleap-coordinator.service; do
            ! systemctl is-enabled --quiet $unit 2>/dev/null || systemctl start $unit
          done
      changed_when: false

    - name: Remove the temporary certificates
      ansible.builtin.file:
        path: "{{ prepare_scratch.path }}"
        state: absent
      delegate_to: localhost
      become: false
      run_once: true
      when: prepare_scratch.path is defined

- name: Show the result
  ansible.builtin.import_tasks: verdict.yml

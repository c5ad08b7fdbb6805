---
- name: Choose the packages
  ansible.builtin.import_tasks: packages.yml

- name: Install the command line
  ansible.builtin.include_role:
    name: pgleap.pgleap.coordinator
    tasks_from: package.yml
  vars:
    coordinator_is_configured: "{{ 'coordinator.conf' in prepare_files }}"

- name: Discover the cluster
  ansible.builtin.import_tasks: discover.yml

- name: Review what was found
  ansible.builtin.import_tasks: review.yml

- name: Stop at errors and warnings
  ansible.builtin.import_tasks: verdict.yml

- name: Remove the units of an earlier run
  ansible.builtin.include_tasks: remove_units.yml
  when: "'new' in prepare_files"

- name: Create the directories of the generated files
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
    owner: "{{ item.owner }}"
    mode: "{{ item.mode }}"
  loop:
    - { path: /etc/pgleap, owner: root, mode: "0755" }
    - { path: /etc/pgleap/new, owner: "{{ prepare_described.user }}", mode: "0700" }

- name: Generate the files
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: configure

- name: Have the exporters follow
  when: prepare_member.exporters | length > 0
  block:
    - name: Create the file with their ports
      ansible.builtin.shell:
        cmd: >-
          install -d -m 755 /etc/pgleap/exporters && install -m 644 /dev/null /etc/pgleap/exporters/ports.json
          && chown -R {{ prepare_described.user | quote }}: /etc/pgleap/exporters
      changed_when: true

    - name: Change their units
      ansible.builtin.import_tasks: step.yml
      vars:
        prepare_step: exporters

- name: Find the addresses that can be tried
  ansible.builtin.import_tasks: services.yml

- name: Choose the directory of the certificates
  ansible.builtin.set_fact: # noqa: var-naming[no-role-prefix]
    certificates_dir: "{{ prepare_local }}"

- name: Write the units and jobs
  ansible.builtin.copy:
    content: "{{ item[1] }}"
    dest: "{{ item[0] }}"
    mode: "0644"
  loop: "{{ prepare_member.files }}"
  loop_control:
    label: "{{ item[0] }}"

- name: Start the relay to HAProxy, and the timers
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      set -e
      systemctl daemon-reload
      for unit in pgleap-haproxy.socket pgleap-backup-*.timer; do
        [ ! -e "$unit" ] || systemctl enable --quiet --now "$unit"
      done
    chdir: /etc/systemd/system
  changed_when: true

- name: Look for polkit, through which the agent starts and stops Patroni
  ansible.builtin.shell: command -v pkaction # noqa: command-instead-of-shell
  register: prepare_polkit
  changed_when: false
  failed_when: false

- name: Install polkit
  ansible.builtin.package:
    name: "{{ 'polkit' if ansible_facts.os_family == 'RedHat' else 'polkitd' }}"
  when: prepare_polkit.rc != 0

- name: Assign the agents and the coordinators
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: "{{ ['pgleap_agents'] + (['pgleap_coordinators'] if item in prepare_coordinators else []) }}"
  loop: "{{ prepare_hosts }}"
  changed_when: false

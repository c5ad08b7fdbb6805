---
- name: Start the operation
  ansible.builtin.include_tasks: start.yml
  when: not prepare_is_active

- name: Wait until the operation is ready; "pgleap watch" shows its progress
  ansible.builtin.shell:
    cmd: >-
      {{ prepare_line }} watch {{ prepare_names.cluster }} --until-idle >/dev/null 2>&1; result=$?;
      {{ prepare_line }} status {{ prepare_names.cluster }} 2>&1; exit $result
  vars:
    prepare_line: "{{ prepare_pgleap | map('quote') | join(' ') }}"
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: false
  failed_when: false
  register: prepare_watched

- name: Report why it is not ready
  ansible.builtin.debug:
    msg: "{{ prepare_watched.stdout_lines + ['Then run this playbook again.'] }}"
  run_once: true
  failed_when: true
  when: prepare_watched.rc != 0

- name: Start the new Patroni at boot, and the exporters of the new cluster
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      set -e
      systemctl enable --quiet pgleap-patroni.service
      for unit in pgleap-subscriber-*.service; do
        [ ! -e "$unit" ] || systemctl enable --quiet --now "$unit"
      done
    chdir: /etc/systemd/system
  changed_when: true

# One at a time, because the members may share a repository.
- name: Create pgBackRest's stanza on each member
  ansible.builtin.shell: # noqa: command-instead-of-shell
    cmd: "{{ prepare_backup_script }} --stanza-only"
    removes: /etc/pgleap/new/backup
  throttle: 1

- name: Back up the new cluster
  ansible.builtin.shell: # noqa: command-instead-of-shell
    cmd: "{{ prepare_backup_script }}"
    removes: /etc/pgleap/new/backup
  when: prepare_backup | bool

- name: Show the status
  ansible.builtin.debug:
    msg: "{{ prepare_watched.stdout_lines + prepare_outcome.summary | default([]) }}"
  run_once: true

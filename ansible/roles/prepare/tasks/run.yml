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

- name: Start the new Patroni at boot
  ansible.builtin.systemd_service:
    name: pgleap-patroni.service
    enabled: true

- name: Back up the new cluster with pgBackRest
  ansible.builtin.shell:
    cmd: systemd-run --quiet --wait --pipe --collect --unit=pgleap-backup --uid="$(stat -c %U /etc/pgleap/new)" /etc/pgleap/new/backup
    removes: /etc/pgleap/new/backup
  when: prepare_backup | bool

- name: Show the status
  ansible.builtin.debug:
    msg: "{{ prepare_watched.stdout_lines + prepare_plan.summary | default([]) + prepare_member.summary | default([]) }}"
  run_once: true

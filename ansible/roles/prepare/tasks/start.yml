---
- name: Apply the fleet file
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Add the context of the command line
      ansible.builtin.blockinfile:
        path: "{{ prepare_home }}/config.toml"
        create: true
        mode: "0600"
        marker: "# {mark} {{ prepare_names.context }}"
        block: |
          [contexts.{{ prepare_names.context }}]
          coordinator = {{ prepare_addresses | map('regex_replace', '$', ':' ~ coordinator_port | default(7430)) | join(',') | to_json }}
          tls_dir = {{ (certificates_dir ~ '/issued/operator-' ~ coordinator_operator | default('ansible')) | to_json }}
      vars:
        prepare_addresses: >-
          {{ prepare_coordinators | map('extract', hostvars, 'coordinator_address') | map('regex_replace', '^(.*:.*)$', '[\1]') | list }}

    - name: Write the fleet file
      ansible.builtin.copy:
        content: "{{ prepare_plan.fleet }}"
        dest: "{{ certificates_dir }}/fleet.toml"
        mode: "0644"

    - name: Run pgleap fleet apply
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['fleet', 'apply', certificates_dir ~ '/fleet.toml'] }}"
      changed_when: true

    - name: Get the statements that fix tables
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--quick', '--fix-sql'] }}"
      changed_when: false
      failed_when: prepare_fixes.rc not in [0, 3]
      register: prepare_fixes

- name: Record that there may be an operation
  ansible.builtin.copy:
    content: "{{ prepare_names | to_json }}"
    dest: /etc/pgleap/prepared.json
    mode: "0644"

- name: Give tables a replica identity
  ansible.builtin.command:
    argv: "{{ ['runuser', '-u', prepare_described.user, '--'] + prepare_member.psql }}"
    stdin: "{{ prepare_fixes.stdout }}"
    chdir: /
  changed_when: true
  when: prepare_replica_identity | bool and prepare_member.is_primary

- name: Check the cluster
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Run pgleap check
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--quick', '--json'] }}"
      changed_when: false
      failed_when: prepare_check.rc not in [0, 3]
      register: prepare_check

    - name: Show the findings
      ansible.builtin.debug:
        msg: "{{ lookup('template', 'findings.j2').splitlines() }}"
      vars:
        prepare_findings: >-
          {{ prepare_check.stdout_lines | map('from_json') | map(attribute='kind', default={})
          | selectattr('Finding', 'defined') | map(attribute='Finding') | list }}
        prepare_warns: "{{ not prepare_accept_warnings | bool and prepare_findings | selectattr('severity', '==', 2) | list | length > 0 }}"
      failed_when: prepare_check.rc != 0 or prepare_warns

# They would take members out of HAProxy's configuration while these are not in the DCS.
- name: Suspend confd and consul-template until the cleanup
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      set -e
      for unit in confd.service consul-template.service; do
        systemctl is-active --quiet $unit || continue
        mkdir -p /etc/systemd/system/$unit.d
        printf '[Unit]\nConditionPathExists=!/\n' >/etc/systemd/system/$unit.d/pgleap.conf
        systemctl daemon-reload
        systemctl stop $unit
        echo stopped
      done
  delegate_to: "{{ item }}"
  loop: "{{ prepare_hosts | union(prepare_names.balancers) }}"
  run_once: true
  register: prepare_confd
  changed_when: prepare_confd.stdout | length > 0

- name: Run pgleap start
  ansible.builtin.command:
    argv: "{{ prepare_pgleap + ['start', prepare_names.cluster] + (['--accept-warnings'] if prepare_accept_warnings | bool else []) }}"
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: true

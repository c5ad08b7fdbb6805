---
- name: Run pgleap prepare {{ prepare_step }}
  ansible.builtin.command:
    cmd: "{{ prepare_preview if ansible_check_mode else '' }}/usr/bin/pgleap prepare {{ prepare_step }}"
    stdin: "{{ prepare_input | combine({'to': prepare_input.to | int}) | to_json }}"
  register: prepare_result
  changed_when: prepare_step in ['configure', 'exporters', 'remove']
  failed_when: false

# Each text once, whichever members have it.
- name: Report the refusals
  ansible.builtin.debug:
    msg: >-
      {{ ['on ' ~ prepare_refused | map(attribute='inventory_hostname') | join(', ')]
      + prepare_refused | map(attribute='prepare_result') | map(attribute='stderr_lines', default=['the program could not be run']) | flatten | unique }}
  vars:
    prepare_refused: "{{ prepare_hosts | map('extract', hostvars) | selectattr('prepare_result.rc', 'defined') | selectattr('prepare_result.rc') | list }}"
  run_once: true
  failed_when: true
  when: prepare_refused | length > 0

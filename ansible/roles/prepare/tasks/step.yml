---
- name: Run pgleap prepare {{ prepare_step }}
  ansible.builtin.command:
    cmd: /usr/bin/pgleap prepare {{ prepare_step }}
    stdin: "{{ prepare_input | combine({'to': prepare_input.to | int}) | to_json }}"
  register: prepare_result
  changed_when: prepare_step in ['configure', 'remove']
  failed_when: false

- name: Report the refusal
  ansible.builtin.fail:
    msg: "{{ prepare_result.stderr | default(prepare_result.msg, true) }}"
  when: prepare_result.rc != 0

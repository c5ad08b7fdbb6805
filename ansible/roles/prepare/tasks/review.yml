---
- name: Review the findings
  delegate_to: localhost
  become: false
  run_once: true
  vars:
    prepare_file: "{{ prepare_home }}/{{ prepare_names.context }}-plan.md"
  block:
    - name: Run pgleap prepare review
      ansible.builtin.command:
        argv: ["{{ prepare_command }}", prepare, review]
        stdin: "{{ {'review': prepare_review} | to_json }}"
      vars:
        prepare_review:
          cluster: "{{ prepare_names.cluster }}"
          nodes: "{{ prepare_plan.nodes }}"
          findings: "{{ prepare_plan.findings }}"
          members: "{{ prepare_hosts | map('extract', hostvars, 'prepare_member') | list }}"
          check: "{{ prepare_check.stdout_lines | default([]) | map('from_json') | list }}"
          steps: "{{ [prepare_steps.stdout | default('')] | select | map('from_json') | list }}"
          accepted: "{{ ([prepare_accept_warnings] | flatten | map('string') | list) }}"
          file: "{{ prepare_file }}"
      changed_when: false
      register: prepare_reviewed

    - name: Create the directory of the plan
      ansible.builtin.file:
        path: "{{ prepare_home }}"
        state: directory
        mode: "0700"
      when: prepare_check is defined and prepare_home is not directory

    - name: Write the plan
      ansible.builtin.copy:
        content: "{{ prepare_verdict.plan }}"
        dest: "{{ prepare_file }}"
        mode: "0644"
      diff: false
      when: prepare_check is defined

    - name: Note the result
      ansible.builtin.set_fact:
        prepare_outcome: "{{ prepare_verdict | dict2items | rejectattr('key', '==', 'plan') | items2dict }}"

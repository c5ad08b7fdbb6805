---
- name: Try the addresses that clients use
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: services

- name: Add them to the plan
  ansible.builtin.set_fact:
    prepare_plan:
      fleet: "{{ prepare_plan.fleet ~ prepare_tried | map(attribute='fleet') | join }}"
      nodes: "{{ prepare_plan.nodes }}"
      findings: "{{ prepare_plan.findings + prepare_tried | map(attribute='findings') | flatten | unique }}"
  vars:
    prepare_tried: "{{ prepare_hosts | map('extract', hostvars, ['prepare_result', 'stdout']) | map('from_json') | list }}"

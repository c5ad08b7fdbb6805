---
- name: Check the cluster
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Run pgleap check, which also restores the schema with the new binaries
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--json'] }}"
      changed_when: false
      failed_when: prepare_check.rc not in [0, 3]
      register: prepare_check

    # Errors of the check may prevent it.
    - name: Run pgleap plan
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['plan', prepare_names.cluster, '--summary', '--json'] }}"
      changed_when: false
      failed_when: prepare_steps.rc != 0 and prepare_check.rc == 0
      register: prepare_steps

- name: Review all findings
  ansible.builtin.import_tasks: review.yml

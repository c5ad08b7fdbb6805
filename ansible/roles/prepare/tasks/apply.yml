---
- name: Apply the fleet file
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Write the fleet file
      ansible.builtin.copy:
        content: "{{ prepare_plan.fleet }}"
        dest: "{{ certificates_dir }}/fleet.toml"
        mode: "0644"

    - name: Run pgleap fleet apply
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['fleet', 'apply', certificates_dir ~ '/fleet.toml'] }}"
      changed_when: true

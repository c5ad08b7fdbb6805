---
- name: Choose the packages
  ansible.builtin.set_fact: # noqa: var-naming[no-role-prefix]
    coordinator_package: >-
      {{ coordinator_package | default(query('fileglob', prepare_packages ~ '/pgleap' ~ prepare_package_pattern) | sort | last | default('')) }}
    agent_package: >-
      {{ agent_package | default(query('fileglob', prepare_packages ~ '/pgleap-agent' ~ prepare_package_pattern) | sort | last | default('')) }}

---
agent_package_on_host: "/var/cache/pgleap/{{ agent_package | basename }}"
agent_package_state: present
# polkit 0.106 and later support rules for individual units and actions.
agent_units_by_rule: >-
  {{ agent_polkit.stdout | default('') | regex_search('[0-9.]+$') | default('122', true) is version('0.106', '>=') }}

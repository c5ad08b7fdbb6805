---
agent_package_on_host: "/var/cache/pgleap/{{ agent_package | basename }}"
agent_package_state: present
agent_package_handlers: [Restart pgleap agent]
# polkit 0.106 and later support rules for individual units and actions.
agent_units_by_rule: >-
  {{ agent_polkit.stdout | default('') | regex_search('[0-9.]+$') | default('122', true) is version('0.106', '>=') }}
agent_package_changed: >-
  {{ [agent_from_repository | default({}), agent_from_deb | default({}), agent_from_rpm | default({})]
  | selectattr('changed', 'defined') | selectattr('changed') | length > 0 }}

---
coordinator_package_on_host: "/var/cache/pgleap/{{ coordinator_package | basename }}"
coordinator_data: /var/lib/pgleap/coordinator
coordinator_hosts: "{{ groups[coordinator_group] }}"
coordinator_endpoint: >-
  {{ ('[' ~ coordinator_address ~ ']' if ':' in coordinator_address else coordinator_address) ~ ':' ~ coordinator_port }}
# The other members' addresses come from their host variables, because their role defaults are not visible here.
coordinator_others: >-
  {%- set found = [] -%}
  {%- for host in coordinator_hosts if host != inventory_hostname -%}
  {%- set of = hostvars[host] -%}
  {%- set address = of.coordinator_address | default(of.ansible_host | default(host)) -%}
  {%- set address = '[' ~ address ~ ']' if ':' in address else address -%}
  {%- set _ = found.append(address ~ ':' ~ (of.coordinator_port | default(7430))) -%}
  {%- endfor -%}
  {{ found | join(',') }}
coordinator_ask:
  - "{{ coordinator_command }}"
  - --json
  - --tls-dir
  - "{{ coordinator_certificates_dir }}/issued/operator-{{ coordinator_operator }}"
  - --coordinator
  - "{{ [coordinator_endpoint if inventory_hostname in coordinator_hosts else '', coordinator_others] | select | join(',') }}"
coordinator_package_state: present
coordinator_package_handlers: [Restart pgleap coordinator]
coordinator_package_changed: >-
  {{ [coordinator_from_repository | default({}), coordinator_from_deb | default({}), coordinator_from_rpm | default({})]
  | selectattr('changed', 'defined') | selectattr('changed') | length > 0 }}

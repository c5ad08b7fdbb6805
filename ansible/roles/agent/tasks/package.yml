---
- name: Install from the host's repositories
  ansible.builtin.package:
    name: pgleap-agent
    state: "{{ agent_package_state }}"
  when: agent_package | length == 0
  register: agent_from_repository
  notify: "{{ agent_package_handlers }}"

- name: Install the package file from the control host
  when: agent_package | length > 0
  block:
    - name: Create the package cache directory
      ansible.builtin.file:
        path: /var/cache/pgleap
        state: directory
        owner: root
        group: root
        mode: "0755"

    - name: Check whether the package cache directory exists
      ansible.builtin.stat:
        path: /var/cache/pgleap
        get_checksum: false
      register: agent_cache

    # In check mode on a new host, the directory does not exist yet.
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ agent_package }}"
        dest: "{{ agent_package_on_host }}"
        owner: root
        group: root
        mode: "0644"
      diff: false
      when: agent_cache.stat.exists

    - name: Check whether the package was copied
      ansible.builtin.stat:
        path: "{{ agent_package_on_host }}"
        get_checksum: false
      register: agent_copy

    - name: Find a running agent
      ansible.builtin.systemd_service:
        name: pgleap-agent.service
      register: agent_unit
      when: agent_package_handlers | length > 0

    - name: Refuse to update it alone during an operation
      when:
        - agent_unit is not skipped and agent_unit.status.ActiveState == 'active'
        - agent_copy.stat.exists
        - groups.pgleap_coordinators | default([]) | length > 0
      block:
        - name: Compare the versions (Debian)
          ansible.builtin.apt:
            deb: "{{ agent_package_on_host }}"
          check_mode: true
          when: ansible_facts.os_family == 'Debian'
          register: agent_other_deb

        - name: Compare the versions (RHEL)
          ansible.builtin.dnf:
            name: "{{ agent_package_on_host }}"
            disable_gpg_check: true
          check_mode: true
          when: ansible_facts.os_family == 'RedHat'
          register: agent_other_rpm

        - name: Ask the coordinators
          ansible.builtin.include_role:
            name: pgleap.pgleap.coordinator
            tasks_from: refuse_operation.yml
          when: agent_other_deb is changed or agent_other_rpm is changed # noqa: no-handler

    - name: Install the package (Debian)
      ansible.builtin.apt:
        deb: "{{ agent_package_on_host }}"
        install_recommends: false
        update_cache: "{{ agent_update_cache }}"
      when:
        - ansible_facts.os_family == 'Debian'
        - agent_copy.stat.exists
      register: agent_from_deb
      notify: "{{ agent_package_handlers }}"

    - name: Install the package (RHEL)
      ansible.builtin.dnf:
        name: "{{ agent_package_on_host }}"
        disable_gpg_check: "{{ not agent_check_signature }}"
      when:
        - ansible_facts.os_family == 'RedHat'
        - agent_copy.stat.exists
      register: agent_from_rpm
      notify: "{{ agent_package_handlers }}"

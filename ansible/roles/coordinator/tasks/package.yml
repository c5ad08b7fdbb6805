---
- name: Install from the host's repositories
  ansible.builtin.package:
    name: pgleap
    state: "{{ coordinator_package_state }}"
  when: coordinator_package | length == 0
  register: coordinator_from_repository
  notify: "{{ coordinator_package_handlers }}"

- name: Install the package file from the control host
  when: coordinator_package | length > 0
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
      register: coordinator_cache

    # In check mode on a new host, the directory does not exist yet.
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ coordinator_package }}"
        dest: "{{ coordinator_package_on_host }}"
        owner: root
        group: root
        mode: "0644"
      diff: false
      when: coordinator_cache.stat.exists

    - name: Check whether the package was copied
      ansible.builtin.stat:
        path: "{{ coordinator_package_on_host }}"
        get_checksum: false
      register: coordinator_copy

    - name: Find a running coordinator
      ansible.builtin.systemd_service:
        name: pgleap-coordinator.service
      register: coordinator_unit
      when: coordinator_package_handlers | length > 0

    - name: Refuse to update it alone during an operation
      when:
        - coordinator_unit is not skipped and coordinator_unit.status.ActiveState == 'active'
        - coordinator_copy.stat.exists
      block:
        - name: Compare the versions (Debian)
          ansible.builtin.apt:
            deb: "{{ coordinator_package_on_host }}"
          check_mode: true
          when: ansible_facts.os_family == 'Debian'
          register: coordinator_other_deb

        - name: Compare the versions (RHEL)
          ansible.builtin.dnf:
            name: "{{ coordinator_package_on_host }}"
            disable_gpg_check: true
          check_mode: true
          when: ansible_facts.os_family == 'RedHat'
          register: coordinator_other_rpm

        - name: Ask the coordinators
          ansible.builtin.include_tasks: refuse_operation.yml
          when: coordinator_other_deb is changed or coordinator_other_rpm is changed # noqa: no-handler

    - name: Install the package (Debian)
      ansible.builtin.apt:
        deb: "{{ coordinator_package_on_host }}"
        install_recommends: false
        update_cache: "{{ coordinator_update_cache }}"
      when:
        - ansible_facts.os_family == 'Debian'
        - coordinator_copy.stat.exists
      register: coordinator_from_deb
      notify: "{{ coordinator_package_handlers }}"

    - name: Install the package (RHEL)
      ansible.builtin.dnf:
        name: "{{ coordinator_package_on_host }}"
        disable_gpg_check: "{{ not coordinator_check_signature }}"
      when:
        - ansible_facts.os_family == 'RedHat'
        - coordinator_copy.stat.exists
      register: coordinator_from_rpm
      notify: "{{ coordinator_package_handlers }}"

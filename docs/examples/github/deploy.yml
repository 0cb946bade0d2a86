# Save this as .github/workflows/deploy.yml in the repository that contains hosts.yml and services.yml.
# A pull request shows its plan, and merging it deploys exactly that plan. If the plan is out of date, the job lists what
# changed and deploys nothing. "Run workflow" creates a new plan and deploys it immediately.
#
# Secrets:   SSH_KEY (a private key that the hosts accept), KNOWN_HOSTS (`ssh-keyscan` output, checked against
#            `nexus trust`)
# Variables: NEXUS_REPOSITORY (the toolkit's Git URL), NEXUS_COMMIT (the full commit hash, because a tag can be moved)
# Anyone who can push a branch can read these secrets, which give full control of the cluster. The runner needs SSH
# access to the hosts: see admin_from in hosts.yml, or use a self-hosted runner.
name: deploy
on:
  pull_request:
  push: {branches: [main]}
  workflow_dispatch:

permissions: {contents: read, actions: read, pull-requests: read}

jobs:
  plan:
    if: github.event_name == 'pull_request' && github.event.pull_request.head.repo.full_name == github.repository
    runs-on: ubuntu-24.04
    steps:
      - &install
        name: Install the toolkit and its locked packages, before any secret is available
        env:
          NEXUS_REPOSITORY: ${{ vars.NEXUS_REPOSITORY }}
          NEXUS_COMMIT: ${{ vars.NEXUS_COMMIT }}
        run: |
          [[ $NEXUS_COMMIT =~ ^[0-9a-f]{40}$ ]] || { echo "NEXUS_COMMIT must be a full commit hash" >&2; exit 1; }
          git init --quiet "$RUNNER_TEMP/toolkit"
          git -C "$RUNNER_TEMP/toolkit" fetch --quiet --depth 1 "$NEXUS_REPOSITORY" "$NEXUS_COMMIT"
          git -C "$RUNNER_TEMP/toolkit" checkout --quiet "$NEXUS_COMMIT"
          "$RUNNER_TEMP/toolkit/inv" --list >/dev/null
          mkdir -p "$RUNNER_TEMP/bin"
          printf '#!/bin/sh\nexec "%s" "$@"\n' "$RUNNER_TEMP/toolkit/inv" >"$RUNNER_TEMP/bin/nexus"
          chmod +x "$RUNNER_TEMP/bin/nexus"
          echo "$RUNNER_TEMP/bin" >>"$GITHUB_PATH"
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - &ready
        name: Write the SSH key and the host keys
        env:
          SSH_KEY: ${{ secrets.SSH_KEY }}
          KNOWN_HOSTS: ${{ secrets.KNOWN_HOSTS }}
        run: |
          umask 077
          mkdir -p ~/.ssh
          printf '%s\n' "$SSH_KEY" >~/.ssh/id_ed25519
          printf '%s\n' "$KNOWN_HOSTS" >~/.ssh/known_hosts
      - name: Plan (exit code 2 means changes)
        run: |
          code=0
          nexus plan --out plan.bin >plan.txt || code=$?
          { echo '```diff'; cat plan.txt; echo '```'; } >>"$GITHUB_STEP_SUMMARY"
          [ "$code" -eq 0 ] || [ "$code" -eq 2 ]
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: {name: plan, path: plan.bin}

  deploy:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    concurrency: {group: deploy, cancel-in-progress: false}
    environment: production
    steps:
      - *install
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - *ready
      - name: Download the pull request's plan
        if: github.event_name == 'push'
        env: {GH_TOKEN: "${{ github.token }}"}
        run: |
          head=$(gh api "repos/$GITHUB_REPOSITORY/commits/$GITHUB_SHA/pulls" --jq '.[0].head.sha')
          run=$(gh run list --workflow deploy.yml --event pull_request --commit "$head" --status success \
            --json databaseId --jq '.[0].databaseId')
          gh run download "$run" --name plan
      - name: Deploy the plan
        if: github.event_name == 'push'
        run: nexus deploy plan.bin --yes --json
      - name: Plan and deploy
        if: github.event_name == 'workflow_dispatch'
        run: nexus deploy --hosts all --yes --json

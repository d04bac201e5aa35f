# Deploys each commit of main to staging, and then to production.
# Needs the secret SKEP_TOKEN, and the variables SKEP_HOST, SKEP_ARCHIVE and SKEP_SHA256.
name: Deploy
on:
  push: {branches: [main]}
permissions: {contents: read}
concurrency: deploy
jobs:
  deploy:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Install skep
        working-directory: ${{ runner.temp }}
        run: |
          curl -fsSL -o skep.tar.gz "${{ vars.SKEP_ARCHIVE }}"
          echo "${{ vars.SKEP_SHA256 }}  skep.tar.gz" | sha256sum --check
          mkdir skep && tar -xzf skep.tar.gz -C skep --strip-components 1
          echo "$PWD/skep/bin" >> "$GITHUB_PATH"
      - name: Deploy
        run: sh deploy.sh
        env:
          SKEP_HOST: ${{ vars.SKEP_HOST }}
          SKEP_TOKEN: ${{ secrets.SKEP_TOKEN }}

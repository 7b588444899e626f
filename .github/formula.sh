#!/usr/bin/env bash
# Installs the formula of the folder `dist` from a local tap, with the archive beside it.
set -euo pipefail

brew tap-new --no-git local/pomona
tap=$(brew --repository local/pomona)
sed "s|^  url \".*/|  url \"file://$PWD/dist/|" dist/pomona.rb >"$tap/Formula/pomona.rb"
brew install local/pomona/pomona

name: findings
description: Adds a Mac's raw sensor readings and a summary to `target/findings`, and keeps that folder as an artifact.

inputs:
  name:
    description: Name of the job, unique within a run.
    required: true
  steps:
    description: The job's context `steps` as JSON, which has only steps with an id.
    required: true

runs:
  using: composite
  steps:
    - shell: bash
      env:
        NAME: ${{ inputs.name }}
        STEPS: ${{ inputs.steps }}
      run: '"$GITHUB_ACTION_PATH/collect.sh" "$NAME" "$STEPS"'
    - if: ${{ always() }}
      uses: actions/upload-artifact@v7
      with:
        name: findings-${{ inputs.name }}
        path: target/findings
        overwrite: true

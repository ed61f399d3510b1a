# The minimal values with which the chart installs.
image: {repository: registry.example.com/durable-streams}
auth: {allowUnauthenticated: true}

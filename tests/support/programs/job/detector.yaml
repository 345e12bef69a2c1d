# A tiny network of Ultralytics' layers. A row has the input, repeats, layer and arguments.
nc: 2
reg_max: 4
backbone:
  - [-1, 1, Conv, [8, 3, 4]]
  - [-1, 1, Conv, [8, 3, 2]]
  - [-1, 1, C2f, [8]]
head:
  - [[2], 1, Detect, [nc]]

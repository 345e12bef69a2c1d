train: images/train
val: images/val
names: [even, odd]
